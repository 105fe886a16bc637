//! Works out the new contents of a site's files, checks that they load, and writes them.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use serde_json::Value;
use sluice_config::{Loaded, for_host, rule_files};
use sluice_core::mode::Mode;
use sluice_core::text::printable;
use sluice_core::{atomic_file, text_file};

use super::error::SwitchError;
use super::features::{Direction, Feature, Setting, settings};
use super::notes;
use super::site::Site;
use super::yaml::{Assignment, set_modes};
use crate::cli::check::manifests;
use crate::cli::output::print;
use crate::control::live::needs_of;
use crate::direct_api::strings;
use crate::live::admission;
use crate::live::rights::Role;

struct FileEdit {
    path: PathBuf,
    bytes: Vec<u8>,
    /// What changes, with a line for each setting.
    summary: Vec<String>,
}

pub(super) struct Edits {
    pub(super) direction: Direction,
    files: Vec<FileEdit>,
    /// The mode that each named feature has afterwards, whether or not that takes an edit.
    pub(super) modes: Vec<(Feature, Mode)>,
    /// What the gateway needs afterwards.
    pub(super) roles: Vec<Role>,
    /// The admission policy that denies, if guards are enforced that call for it.
    pub(super) admission: Vec<Value>,
    pub(super) notes: Vec<String>,
}

impl Edits {
    pub(super) fn plan(
        site: &Site,
        features: &[Feature],
        direction: Direction,
    ) -> Result<Self, SwitchError> {
        let mut modes = Vec::new();
        let mut by_file = BTreeMap::<&Path, Vec<Setting<'_>>>::new();
        for &feature in features {
            let all = settings(&site.loaded.rules, &site.cluster, feature);
            modes.push((feature, resulting_mode(site, feature, &all, direction)?));
            for setting in all {
                if setting.wanted(direction) != setting.mode {
                    by_file.entry(setting.file).or_default().push(setting);
                }
            }
        }
        let mut files = Vec::new();
        for (file, changed) in by_file {
            files.push(edit(site, file, &changed, direction)?);
        }
        let edited = load_edited(site, &files)?;
        let needs = needs_of(&edited.process, &edited.rules, &site.cluster)?;
        let mut edits = Edits {
            direction,
            files,
            modes,
            roles: needs.roles,
            admission: Vec::new(),
            notes: notes::after(site, &edited.rules, features, direction),
        };
        let denies = needs.admission.is_some_and(|policy| policy.denies);
        if denies && features.contains(&Feature::Guards) {
            edits.add_admission(site)?;
        }
        Ok(edits)
    }

    /// Takes the policy that denies, and puts it into the site's copy if there is one.
    fn add_admission(&mut self, site: &Site) -> Result<(), SwitchError> {
        let text = admission::manifest(true);
        self.admission = manifests::parse(&text);
        let path = site.dir.join(manifests::ADMISSION);
        // The file does not say which of several clusters it is for.
        let Some(old) = manifests::read(&path).filter(|_| !site.has_several_clusters()) else {
            return Ok(());
        };
        let is_narrowed = |object: &&Value| object.pointer("/spec/matchResources").is_some();
        if let Some(binding) = old.iter().find(is_narrowed) {
            if !strings(binding, "/spec/validationActions").contains(&"Deny") {
                return Err(SwitchError::EditedPolicy(path));
            }
            self.admission = old;
        } else if old != self.admission {
            self.files.push(FileEdit {
                path,
                bytes: text.into_bytes(),
                summary: vec!["the admission policy that denies".to_owned()],
            });
        }
        Ok(())
    }

    pub(super) fn preview(&self) -> io::Result<()> {
        let mut files = self.files.iter();
        files.try_for_each(|file| file.report("would edit"))
    }

    pub(super) fn write(&self) -> Result<(), SwitchError> {
        for file in &self.files {
            replace(&file.path, &file.bytes).map_err(error_of(&file.path))?;
            file.report("edited")?;
        }
        if self.files.is_empty() {
            print("the site's files need no edit\n")?;
        }
        Ok(())
    }
}

impl FileEdit {
    fn report(&self, verb: &str) -> io::Result<()> {
        let path = self.path.display();
        let mut lines = self.summary.iter();
        lines.try_for_each(|line| print(&(printable(&format!("{verb} {path}: {line}")) + "\n")))
    }
}

fn error_of(file: &Path) -> impl FnOnce(io::Error) -> SwitchError {
    let file = file.to_owned();
    move |error| SwitchError::File { file, error }
}

/// The feature's mode after the edits. The error says why that is not the one that was meant.
fn resulting_mode(
    site: &Site,
    feature: Feature,
    all: &[Setting<'_>],
    direction: Direction,
) -> Result<Mode, SwitchError> {
    let wanted = Vec::from_iter(all.iter().map(|setting| setting.wanted(direction)));
    let mode = feature.mode_of(&wanted);
    if (mode == Mode::Enforce) == (direction == Direction::Enforce) {
        return Ok(mode);
    }
    Err(match all.iter().find(|setting| setting.mode == Mode::Off) {
        Some(setting) => SwitchError::Off {
            name: setting.name.clone(),
            file: setting.file.to_owned(),
        },
        None => SwitchError::NoRule {
            cluster: site.cluster.clone(),
            kind: feature.kind(),
        },
    })
}

fn edit(
    site: &Site,
    file: &Path,
    changed: &[Setting<'_>],
    direction: Direction,
) -> Result<FileEdit, SwitchError> {
    let mut assignments = Vec::new();
    let mut summary = Vec::new();
    for setting in changed {
        if setting.is_for_all_clusters && site.has_several_clusters() {
            return Err(SwitchError::SharedRule {
                name: setting.name.clone(),
                file: file.to_owned(),
            });
        }
        let neighbor = setting.neighbor;
        let value = setting.wanted(direction).as_str();
        assignments.push(Assignment { neighbor, value });
        summary.push(format!("`mode: {value}` for {}", setting.name));
    }
    let old = fs::read(file).map_err(error_of(file))?;
    let text = text_file::decode(&old).map_err(error_of(file))?;
    let edited = set_modes(&text, &assignments).ok_or_else(|| SwitchError::NotEditable {
        file: file.to_owned(),
        settings: summary.join(", "),
    })?;
    Ok(FileEdit {
        path: file.to_owned(),
        bytes: encode_like(&old, edited),
        summary,
    })
}

/// Keeps the byte order mark of the old contents, and the encoding that it selects.
fn encode_like(old: &[u8], text: String) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    match old {
        [0xff, 0xfe, ..] => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        [0xfe, 0xff, ..] => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        [0xef, 0xbb, 0xbf, ..] => marked.into_bytes(),
        _ => text.into_bytes(),
    }
}

/// Loads a copy of the site that has the edits. The paths in the result lead nowhere.
fn load_edited(site: &Site, edits: &[FileEdit]) -> Result<Loaded, SwitchError> {
    // A rule file can contain a key.
    let private = Permissions::from_mode(0o700);
    let copy = tempfile::Builder::new().permissions(private).tempdir()?;
    fs::create_dir(copy.path().join("rules"))?;
    let mut files = rule_files(&site.dir.join("rules"))?;
    files.push(site.loaded.process.file().to_owned());
    for file in &files {
        let bytes = match edits.iter().find(|edit| edit.path == *file) {
            Some(edit) => edit.bytes.clone(),
            None => fs::read(file).map_err(error_of(file))?,
        };
        let name = file.strip_prefix(&site.dir).map_err(io::Error::other)?;
        fs::write(copy.path().join(name), bytes)?;
    }
    for_host::site(copy.path()).map_err(|errors| {
        let [copy, dir] = [copy.path(), &site.dir].map(|path| path.display().to_string());
        SwitchError::InvalidEdit(errors.render().replace(&copy, &dir))
    })
}

/// Replaces the file behind any link, and keeps its permissions and its owner.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = path.canonicalize()?;
    let old = fs::metadata(&path)?;
    atomic_file::write_with_mode(&path, bytes, old.mode())?;
    // Only root may give a file away. Anybody else becomes its owner, as with an editor.
    drop(chown(&path, Some(old.uid()), Some(old.gid())));
    fs::set_permissions(&path, old.permissions())
}

//! Where the limit stands, and where it is read how much is used.
//!
//! With a limit of the process file it is the process's own pages. Otherwise it is the control group
//! that the process is in, whose limit is what the system ends processes by: all that is charged to
//! it, sockets and neighbours included, without files that are only kept in case somebody reads them
//! again. Both versions of control groups are known; of nested ones the tightest counts.
//!
//! Files stay open, so that they can be read when descriptors have run out.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};

/// Where the system shows its control groups.
const GROUPS: &str = "/sys/fs/cgroup";

/// More than any of the files has.
const FILE_MAX: usize = 16 * 1024;

/// From here on a limit of version 1 stands for none: it is the largest multiple of a page.
const BOUNDLESS: u64 = 1 << 60;

/// Something that says how much is used.
#[derive(Debug)]
pub struct Source {
    limit: u64,
    kind: Kind,
    text: Vec<u8>,
}

#[derive(Debug)]
enum Kind {
    /// `/proc/self/status`.
    Process(File),
    /// All that is charged, and what of it can be given up.
    Group {
        used: File,
        stat: File,
        spare: [&'static str; 2],
    },
}

/// The files of a version of control groups.
struct Names {
    limit: &'static str,
    used: &'static str,
    /// Lines of `memory.stat`: pages of files, which the system takes back before it ends anybody.
    spare: [&'static str; 2],
}

const VERSION_1: Names = Names {
    limit: "memory.limit_in_bytes",
    used: "memory.usage_in_bytes",
    spare: ["total_inactive_file", "total_active_file"],
};

const VERSION_2: Names = Names {
    limit: "memory.max",
    used: "memory.current",
    spare: ["inactive_file", "active_file"],
};

impl Source {
    /// The process's own pages, under a limit that somebody chose.
    ///
    /// # Errors
    /// Where the system does not tell.
    pub fn process(limit: u64) -> io::Result<Self> {
        let mut source = Source {
            limit,
            kind: Kind::Process(File::open("/proc/self/status")?),
            text: Vec::new(),
        };
        source.read()?;
        Ok(source)
    }

    /// The control group that the process is in; `None` where none has a limit.
    pub fn group() -> Option<Self> {
        let own = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        Source::group_of(&own, Path::new(GROUPS))
    }

    /// As [`Source::group`], for what `/proc/self/cgroup` says and where groups are shown.
    pub(super) fn group_of(own: &str, shown: &Path) -> Option<Self> {
        let mut tightest: Option<(u64, PathBuf, Names)> = None;
        for line in own.lines() {
            let mut fields = line.splitn(3, ':');
            let (Some(_), Some(controllers), Some(path)) =
                (fields.next(), fields.next(), fields.next())
            else {
                continue;
            };
            let (root, names) = match controllers {
                "" => (shown.to_owned(), VERSION_2),
                all if all.split(',').any(|it| it == "memory") => (shown.join("memory"), VERSION_1),
                _ => continue,
            };
            if let Some((limit, folder)) = tightest_of(&root, path, names.limit)
                && tightest.as_ref().is_none_or(|(least, _, _)| limit < *least)
            {
                tightest = Some((limit, folder, names));
            }
        }
        let (limit, folder, names) = tightest?;
        let mut source = Source {
            limit,
            kind: Kind::Group {
                used: File::open(folder.join(names.used)).ok()?,
                stat: File::open(folder.join("memory.stat")).ok()?,
                spare: names.spare,
            },
            text: Vec::new(),
        };
        source.read().ok()?;
        Some(source)
    }

    /// The limit, in bytes.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// What it is that is read, for people.
    pub fn name(&self) -> &'static str {
        match self.kind {
            Kind::Process(_) => "process",
            Kind::Group { .. } => "control group",
        }
    }

    /// Bytes that are used now.
    ///
    /// # Errors
    /// When the file cannot be read, or does not say it.
    pub fn read(&mut self) -> io::Result<u64> {
        let silent = |what| io::Error::new(io::ErrorKind::InvalidData, what);
        match &self.kind {
            Kind::Process(status) => {
                let text = read_whole(status, &mut self.text)?;
                let kib = sum(text, &["RssAnon:", "RssShmem:"]);
                let kib = kib.ok_or_else(|| silent("no RssAnon"))?;
                Ok(kib.saturating_mul(1024))
            }
            Kind::Group { used, stat, spare } => {
                let text = read_whole(used, &mut self.text)?;
                let used = text.trim().parse::<u64>();
                let used = used.map_err(|_| silent("memory usage is not a number"))?;
                let text = read_whole(stat, &mut self.text)?;
                Ok(used.saturating_sub(sum(text, spare).unwrap_or(0)))
            }
        }
    }
}

/// The least limit on the way from a group up to the root, and the folder that has it. A path that
/// is not below the root is another name space's: the root is the group then.
fn tightest_of(root: &Path, path: &str, limit_file: &str) -> Option<(u64, PathBuf)> {
    let below: PathBuf = Path::new(path)
        .components()
        .filter(|part| matches!(part, Component::Normal(_)))
        .collect();
    let mut found: Option<(u64, PathBuf)> = None;
    for folder in below.ancestors().map(|below| root.join(below)) {
        let limit = std::fs::read_to_string(folder.join(limit_file));
        let limit = limit.ok().and_then(|text| text.trim().parse::<u64>().ok());
        let Some(limit) = limit.filter(|limit| *limit < BOUNDLESS) else {
            continue;
        };
        if found.as_ref().is_none_or(|(least, _)| limit < *least) {
            found = Some((limit, folder));
        }
    }
    found
}

/// Reads a file from its beginning, up to [`FILE_MAX`].
fn read_whole<'a>(file: &File, text: &'a mut Vec<u8>) -> io::Result<&'a str> {
    text.resize(FILE_MAX, 0);
    let mut length = 0;
    while let Some(rest) = text.get_mut(length..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, length as u64)? {
            0 => break,
            more => length += more,
        }
    }
    text.truncate(length);
    std::str::from_utf8(text).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// The sum of the numbers in the lines that begin with these words; `None` without any of them.
fn sum(text: &str, names: &[&str]) -> Option<u64> {
    let mut all = None;
    for line in text.lines() {
        let mut words = line.split_ascii_whitespace();
        let is_wanted = words.next().is_some_and(|name| names.contains(&name));
        if is_wanted && let Some(number) = words.next().and_then(|it| it.parse::<u64>().ok()) {
            all = Some(all.unwrap_or(0_u64).saturating_add(number));
        }
    }
    all
}

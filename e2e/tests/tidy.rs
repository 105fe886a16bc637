//! The repository's layout rules as tests: import direction, file length, module documentation, and
//! documents that match the code.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

#[path = "tidy/scripts.rs"]
mod scripts;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The maximum length of a source file, except tests.
const LINES_MAX: usize = 800;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// Every file under `dir` with this extension, except build output and hidden directories.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() {
                if name != "target" && !name.starts_with('.') {
                    folders.push(path);
                }
            } else if path.extension().is_some_and(|e| e == extension) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn shown(path: &Path) -> String {
    path.strip_prefix(root())
        .unwrap_or(path)
        .display()
        .to_string()
}

fn is_test(path: &Path) -> bool {
    let text = shown(path);
    text.contains("/tests/")
        || text.ends_with("tests.rs")
        || text.contains("/benches/")
        || text.contains("/examples/")
}

fn report(rule: &str, faults: &[String]) {
    assert!(faults.is_empty(), "{rule}:\n  {}", faults.join("\n  "));
}

/// Lines with their comments removed.
fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .map(|line| line.split("//").next().unwrap_or_default())
}

/// The rows of the table of crates in ARCHITECTURE.md: a folder, and the crates that it depends on.
fn crates() -> Vec<(String, BTreeSet<String>)> {
    let text = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let section = text.split("\n## ").find(|it| it.starts_with("Crates"));
    let rows = section.unwrap().lines().filter_map(|line| {
        let (folder, rest) = line.strip_prefix("| `")?.split_once("/` |")?;
        let used = rest.rsplit('|').nth(1)?.split([',', ' ']);
        let used = used.filter(|it| !it.is_empty()).map(str::to_owned);
        Some((folder.to_owned(), used.collect()))
    });
    rows.collect()
}

#[test]
fn crates_import_in_one_direction_as_the_architecture_says() {
    let mut faults = Vec::new();
    let mut below = BTreeSet::new();
    let mut unlisted: BTreeSet<PathBuf> = files(&root(), "toml").into_iter().collect();
    unlisted.retain(|it| it.ends_with("Cargo.toml") && it.parent() != Some(&root()));
    for (folder, listed) in crates() {
        let path = root().join(&folder).join("Cargo.toml");
        let manifest = fs::read_to_string(&path).unwrap();
        unlisted.remove(&path);
        let name_after = |line: &str, prefix: &str| {
            let name = line.strip_prefix(prefix)?.split([' ', '.', '"']).next();
            name.map(str::to_owned)
        };
        let lines = || manifest.lines();
        let used: BTreeSet<String> = lines().filter_map(|it| name_after(it, "sluice-")).collect();
        if used != listed {
            faults.push(format!("{folder} depends on {used:?}, not on {listed:?}"));
        }
        let above = used.difference(&below);
        faults.extend(above.map(|it| format!("{folder} depends on {it}, which is above it")));
        below.extend(lines().find_map(|it| name_after(it, "name = \"sluice-")));
    }
    let unlisted = unlisted.iter().map(|it| shown(it));
    faults.extend(unlisted.map(|it| format!("{it} is not in the table")));
    report("a crate imports only what lies below it", &faults);
}

#[test]
fn only_the_etcd_listener_names_a_wire_library_in_metastore() {
    let wire = [
        "hyper::",
        "hyper_util",
        "tonic",
        "axum",
        "http::",
        "prost",
        "h2::",
    ];
    let faults: Vec<String> = files(&root().join("metastore/src"), "rs")
        .iter()
        .filter(|path| !shown(path).starts_with("metastore/src/etcd/"))
        .filter(|path| {
            let text = fs::read_to_string(path).unwrap();
            code_lines(&text).any(|line| wire.iter().any(|name| line.contains(name)))
        })
        .map(|path| shown(path))
        .collect();
    report(
        "hyper and tonic are named only under metastore/src/etcd/",
        &faults,
    );
}

/// These crates are pure: callers pass in the time and the data, and do all I/O and threading.
#[test]
fn config_and_ratelimit_use_no_clock_network_or_threads() {
    let forbidden = [
        "async ",
        ".await",
        "tokio",
        "http::",
        "std::net::Tcp",
        "std::net::Udp",
        "std::thread",
        "std::process",
        "Instant::now",
        "SystemTime::now",
    ];
    let mut faults = Vec::new();
    for folder in ["config/src", "ratelimit/src"] {
        for path in files(&root().join(folder), "rs") {
            let text = fs::read_to_string(&path).unwrap();
            for line in code_lines(&text) {
                if forbidden.iter().any(|word| line.contains(word)) {
                    faults.push(format!("{}: {}", shown(&path), line.trim()));
                }
            }
        }
    }
    report(
        "config and ratelimit use no clock, network or threads",
        &faults,
    );
}

/// `make test-e2e` builds the parts first. A test that built its own would slow down the others.
#[test]
fn every_real_part_of_a_suite_is_built_by_make_parts() {
    let script = fs::read_to_string(root().join("e2e/parts/build.sh")).unwrap();
    let makefile = fs::read_to_string(root().join("Makefile")).unwrap();
    let made: Vec<&str> = makefile
        .lines()
        .filter_map(|line| line.trim().strip_prefix("e2e/parts/build.sh "))
        .flat_map(|parts| parts.split(' '))
        .collect();
    // The arms of the script's only `case` are the names of the parts.
    let known: BTreeSet<&str> = script
        .lines()
        .filter_map(|line| line.trim().split_once(')'))
        .filter(|(arm, _)| {
            arm.chars()
                .all(|c| c.is_ascii_lowercase() || " |-".contains(c))
        })
        .flat_map(|(arm, _)| arm.split(" | "))
        .filter(|name| !name.is_empty())
        .collect();
    assert!(known.len() > 5, "e2e/parts/build.sh knows {known:?}");
    let mut faults = Vec::new();
    for path in files(&root().join("e2e/tests"), "rs") {
        let text = fs::read_to_string(&path).unwrap();
        if !text.contains("Parts::") {
            continue;
        }
        let needed = known
            .iter()
            .filter(|name| text.contains(&format!("\"{name}\"")));
        let missing = needed.filter(|name| !made.contains(name));
        faults.extend(missing.map(|name| format!("{} needs {name}", shown(&path))));
    }
    report("make parts builds every part that the tests need", &faults);
}

#[test]
fn only_bootstrap_and_control_name_config_types() {
    let free = ["bootstrap/", "control/", "cli/", "main.rs"];
    let faults: Vec<String> = files(&root().join("gateway/src"), "rs")
        .iter()
        .filter(|path| {
            let inside = shown(path).trim_start_matches("gateway/src/").to_owned();
            !free.iter().any(|f| inside.starts_with(f))
        })
        .filter(|path| {
            let text = fs::read_to_string(path).unwrap();
            code_lines(&text)
                .any(|line| line.contains("sluice_config::") || line.contains("use sluice_config"))
        })
        .map(|path| shown(path))
        .collect();
    report(
        "a request is served from compiled values, never from config types",
        &faults,
    );
}

#[test]
fn the_server_does_not_name_its_client() {
    let src = root().join("gateway/src");
    let faults: Vec<String> = files(&src, "rs")
        .iter()
        .filter(|path| !path.starts_with(src.join("cli")))
        .filter(|path| {
            let text = fs::read_to_string(path).unwrap();
            code_lines(&text).any(|line| line.contains("sluice_ctl"))
        })
        .map(|path| shown(path))
        .collect();
    report(
        "only cli uses sluice_ctl; what the server shares with it belongs in sluice_admin_api",
        &faults,
    );
}

/// The top-level modules of the crates that have layers, lowest first.
const MODULES: [(&str, &str); 8] = [
    (
        "gateway",
        "direct_api serving snapshot global_limits publish live pipeline admin control bootstrap cli",
    ),
    (
        "gateway/recycle-bin",
        "error keys recent object scope reader target identity volumes disk runs status mass_deletion unconfirmed bin save maintain inline webhook admin",
    ),
    (
        "gateway/admin-api",
        "syntax answer query cross_site dry_run ui breakers cache errors explain overload replicas report rules tap status",
    ),
    (
        "gateway/ctl",
        "output keyboard usage progress audit_files admin_client kubeconfig fleet connection clusters compare breaker cache explain guard tap report profile overload reload status dashboard top bin",
    ),
    (
        "gateway/guard",
        "rules denials live shared store cluster webhook inline admin",
    ),
    (
        "gateway/observe",
        "audit profile report audit_log telemetry",
    ),
    (
        "gateway/policy",
        "matching rejection authn overload breakers rules",
    ),
    (
        "gateway/proxy",
        "backpressure batch gzip header_size upstream forward listener",
    ),
];

/// The names that follow `crate::` in some code, also those in braces.
fn imported_modules(code: &str) -> Vec<&str> {
    let paths = code.split("crate::").skip(1).flat_map(|rest| {
        match rest.strip_prefix('{').and_then(|it| it.split_once(';')) {
            Some((group, _)) => group.split(',').collect(),
            None => vec![rest],
        }
    });
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    paths
        .filter_map(|path| path.trim_start().split(is_separator).next())
        .collect()
}

#[test]
fn no_module_imports_upward() {
    let example = "use crate::{a::B,\n c}; crate::d::e();";
    assert_eq!(imported_modules(example), ["a", "c", "d"]);
    let mut faults = Vec::new();
    for (folder, order) in MODULES {
        let src = root().join(folder).join("src");
        let rank = |name: &str| order.split(' ').position(|it| it == name);
        for path in files(&src, "rs").iter().filter(|path| !is_test(path)) {
            let inside = path.strip_prefix(&src).unwrap().to_string_lossy();
            let module = inside.split(['/', '.']).next().unwrap();
            let Some(own) = rank(module) else {
                if !["lib", "main"].contains(&module) {
                    faults.push(format!("{} has no rank in MODULES", shown(path)));
                }
                continue;
            };
            let text = fs::read_to_string(path).unwrap();
            let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code = code_lines(text).collect::<Vec<_>>().join("\n");
            let upward = imported_modules(&code).into_iter();
            let upward = upward.filter(|it| rank(it) > Some(own));
            faults.extend(upward.map(|it| format!("{} imports {it}", shown(path))));
        }
    }
    report("a module imports only what lies below it", &faults);
}

#[test]
fn source_files_are_short_documented_and_ascii() {
    let mut faults = Vec::new();
    for path in files(&root(), "rs") {
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().count();
        if lines > LINES_MAX && !is_test(&path) {
            faults.push(format!("{} has {lines} lines", shown(&path)));
        }
        if !text.starts_with("//!") && !text.starts_with("#![") {
            faults.push(format!("{} has no module docs", shown(&path)));
        }
        if let Some(line) = text.lines().position(|line| !line.is_ascii()) {
            faults.push(format!("{}:{} is not ASCII", shown(&path), line + 1));
        }
    }
    report("a source file is short, documented and ASCII", &faults);
}

/// No program outside the workspace uses the crates, so a change also changes all callers.
#[test]
fn no_rust_item_is_kept_or_frozen_for_other_programs() {
    let forbidden = [
        "mod compat;",
        "mod compat {",
        "#[deprecated",
        "doc(hidden)",
        "#[non_exhaustive]",
    ];
    let mut faults = Vec::new();
    for path in files(&root(), "rs") {
        if path.ends_with("tidy.rs") {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        for (n, line) in code_lines(&text).enumerate() {
            if forbidden.iter().any(|word| line.contains(word)) {
                faults.push(format!("{}:{}: {}", shown(&path), n + 1, line.trim()));
            }
        }
    }
    report(
        "Rust items change freely; keep no old name, and hide or freeze nothing",
        &faults,
    );
}

#[test]
fn no_product_code_uses_the_print_macros() {
    let mut faults = Vec::new();
    for path in files(&root(), "rs") {
        let name = shown(&path);
        if is_test(&path) || name.starts_with("e2e/") || name.ends_with("/build.rs") {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let prints = |line: &&str| line.contains("print!(") || line.contains("println!(");
        let lines = code_lines(text).filter(prints);
        faults.extend(lines.map(|line| format!("{name}: {}", line.trim())));
    }
    report(
        "the print macros panic on a closed pipe; use output::print and output::note",
        &faults,
    );
}

#[test]
fn documents_name_every_metric() {
    let reference = fs::read_to_string(root().join("gateway/METRICS.md")).unwrap();
    let mut sources = files(&root().join("gateway/observe/src/telemetry"), "rs");
    // Registering a metric takes a `Telemetry`. Other files name the metrics that they read.
    let registers = |path: &PathBuf| fs::read_to_string(path).unwrap().contains("Telemetry");
    sources.extend(
        files(&root().join("gateway/src"), "rs")
            .into_iter()
            .filter(registers),
    );
    sources.retain(|path| !is_test(path));
    let is_metric = |literal: &&str| {
        let prefix = literal.split_once('_').map(|(prefix, _)| prefix);
        matches!(prefix, Some("sluice" | "apiserver" | "etcd" | "process"))
    };
    let mut names = BTreeSet::new();
    for path in sources {
        let source = fs::read_to_string(path).unwrap();
        names.extend(source.split('"').filter(is_metric).map(str::to_owned));
    }
    assert!(names.len() > 100, "only {} metrics were found", names.len());
    names.retain(|name| !reference.contains(&format!("`{name}`")));
    let faults = Vec::from_iter(names);
    report("gateway/METRICS.md names every metric", &faults);
}

/// The lines of a page outside its code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    })
}

/// The anchors that GitHub gives to the headings of a page.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for heading in prose(text).filter(|it| it.starts_with('#')) {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        let is_dropped = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
        let anchor = words.replace(is_dropped, "").replace(' ', "-");
        let repeats = (1..).map(|n| format!("{anchor}-{n}"));
        let mut candidates = std::iter::once(anchor.clone()).chain(repeats);
        all.insert(candidates.find(|it| !all.contains(it)).unwrap());
    }
    all
}

#[test]
fn links_lead_to_a_file_and_a_heading() {
    let example = anchors("# The `a.b` key\n```\n# code\n```\n## The a.b key");
    assert_eq!(Vec::from_iter(example), ["the-ab-key", "the-ab-key-1"]);
    let mut faults = Vec::new();
    let mut checked = 0;
    for page in files(&root(), "md") {
        let text = fs::read_to_string(&page).unwrap();
        let links = prose(&text).flat_map(|line| line.split("](").skip(1));
        let links = links.filter_map(|rest| rest.split([')', ' ']).next());
        for link in links.filter(|it| !it.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                file => page.parent().unwrap().join(file),
            };
            let has_anchor = |text: String| anchors(&text).contains(anchor);
            let is_valid = match anchor {
                "" => target.exists(),
                _ => fs::read_to_string(&target).is_ok_and(has_anchor),
            };
            checked += 1;
            faults.extend((!is_valid).then(|| format!("{}: {link}", shown(&page))));
        }
    }
    assert!(checked > 100, "only {checked} links were found");
    report("a link leads to a file and a heading", &faults);
}

/// Whether the line has an absolute path that starts with `prefix`. A match inside a longer path,
/// as in `/namespaces/work/pods`, does not count.
fn begins_in(line: &str, prefix: &str) -> bool {
    line.match_indices(prefix).any(|(at, _)| {
        let before = line.get(..at).and_then(|before| before.chars().last());
        !before.is_some_and(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_' | '}'))
    })
}

#[test]
fn tree_contains_no_machine_specific_paths() {
    let mut faults = Vec::new();
    for extension in ["rs", "md", "toml", "sh", "yaml", "go", "py"] {
        for path in files(&root(), extension) {
            if path.ends_with("tidy.rs") {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            for (n, line) in text.lines().enumerate() {
                if ["/root/", "/work/", "/home/"]
                    .iter()
                    .any(|prefix| begins_in(line, prefix))
                {
                    faults.push(format!("{}:{}: {}", shown(&path), n + 1, line.trim()));
                }
            }
        }
    }
    report("no file contains a machine-specific path", &faults);
}

#[test]
fn manifests_take_dependencies_and_lints_from_the_workspace() {
    let mut faults = Vec::new();
    for (name, _) in crates() {
        let text = fs::read_to_string(root().join(&name).join("Cargo.toml")).unwrap();
        if !text.contains("[lints]\nworkspace = true") {
            faults.push(format!("{name} does not take the workspace's lints"));
        }
        let mut section = "";
        for line in text.lines() {
            if line.starts_with('[') {
                section = line;
            } else if section.contains("dependencies")
                && line.contains('=')
                && !line.contains("workspace = true")
            {
                faults.push(format!("{name}: {line}"));
            }
        }
    }
    report("dependencies are declared once, in the workspace", &faults);
}

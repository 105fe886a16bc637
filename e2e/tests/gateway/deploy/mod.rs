//! The files in `config/deploy`, checked with the programs that read them, and monitoring access.
//!
//! Tests that need such a program are ignored; `e2e/test.sh` runs those that it can get it for.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

mod cluster;
mod files;
mod in_cluster;
mod kubelet;
mod metrics;
mod releases;
mod roles;

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use sluice_e2e::kubectl::Kubectl;
use sluice_e2e::parts::Parts;
use sluice_e2e::stack::{Stack, StackOptions};

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn deploy(path: &str) -> PathBuf {
    repository("config/deploy").join(path)
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn json_of(kubectl: &Kubectl, args: &[&str]) -> Value {
    serde_json::from_str(&kubectl.ok(&[args, &["-o", "json"]].concat())).unwrap()
}

#[track_caller]
fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).unwrap().as_str().unwrap()
}

/// Empty if the list is absent.
fn items<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    let list = value.pointer(pointer).and_then(Value::as_array);
    list.map_or(&[], Vec::as_slice)
}

/// A pinned tool, with `dir` as its home and working directory.
fn tool(name: &str, dir: &Path) -> Command {
    let found = Command::new(repository(".ci/tool.sh")).arg(name).output();
    let found = found.unwrap();
    let log = String::from_utf8_lossy(&found.stderr);
    assert!(found.status.success(), "cannot get {name}: {log}");
    let mut command = Command::new(String::from_utf8(found.stdout).unwrap().trim());
    command.env_clear().env("HOME", dir).current_dir(dir);
    command
}

/// Whether the command succeeded, and all that it printed.
fn run(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

#[track_caller]
fn succeeds(command: &mut Command) -> String {
    let (is_ok, text) = run(command);
    assert!(is_ok, "{command:?} failed: {text}");
    text
}

#[track_caller]
fn fails_with(command: &mut Command, expected: &str) {
    let (is_ok, text) = run(command);
    assert!(!is_ok && text.contains(expected), "{command:?}: {text}");
}

/// A gateway and one apiserver, not started. `settings` replaces the line `admin:`.
fn stack(parts: &Parts, dir: &Path, rules: Option<&str>, settings: &str) -> Stack {
    let options = StackOptions {
        apiservers: 1,
        rules,
        ..StackOptions::default()
    };
    let stack = Stack::new(parts, dir, &options);
    let file = dir.join("sluice.yaml");
    std::fs::write(&file, read(&file).replacen("admin:\n", settings, 1)).unwrap();
    stack
}

//! Connects the target that `SLUICE_FUZZ_TARGET` names to libFuzzer.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs};

use crate::harness::FuzzTarget;
use crate::{TARGETS, corpus};

thread_local! {
    /// Never dropped: a target's runtime cannot shut down once tokio's thread locals are gone.
    static SELECTED: RefCell<Option<&'static mut FuzzTarget>> = const { RefCell::new(None) };
}

/// Builds the target. If `SLUICE_FUZZ_EXPORT` names a directory, exports it there and exits.
#[cfg_attr(test, expect(dead_code, reason = "only libFuzzer calls it"))]
pub(crate) fn init() {
    let name = env::var("SLUICE_FUZZ_TARGET").unwrap_or_default();
    let Some((_, make)) = TARGETS.iter().find(|(known, _)| *known == name) else {
        eprintln!("set SLUICE_FUZZ_TARGET to one of {:?}", names());
        std::process::exit(2);
    };
    let target = make();
    if let Some(dir) = env::var_os("SLUICE_FUZZ_EXPORT") {
        export(&target, Path::new(&dir));
        std::process::exit(0);
    }
    SELECTED.set(Some(Box::leak(Box::new(target))));
}

/// Runs one input, and panics if it finds a bug.
pub(crate) fn check(input: &[u8]) {
    let result = SELECTED.with_borrow_mut(|target| (target.as_mut().unwrap().check)(input));
    if let Err(why) = result {
        panic!("{why}");
    }
}

fn names() -> BTreeSet<String> {
    TARGETS.iter().map(|(name, _)| name.to_string()).collect()
}

/// Writes the target's inputs, words and size limit in libFuzzer's formats.
fn export(target: &FuzzTarget, dir: &Path) {
    let seeds = dir.join("seeds");
    fs::create_dir_all(&seeds).unwrap();
    let saved = corpus::of(target.name);
    for (n, input) in saved.iter().chain(&target.seeds).enumerate() {
        fs::write(seeds.join(n.to_string()), input).unwrap();
    }
    // libFuzzer rejects both an empty file and an empty word.
    let mut words = format!("# {}\n", target.name);
    for word in target.format.words.iter().filter(|word| !word.is_empty()) {
        let escaped: String = word.bytes().map(|byte| format!("\\x{byte:02x}")).collect();
        words += &format!("\"{escaped}\"\n");
    }
    let dictionary = dir.join("dictionary");
    fs::write(&dictionary, words).unwrap();
    let max_bytes = target.format.max_bytes;
    let dictionary = dictionary.display();
    let options = format!("-max_len={max_bytes}\n-len_control=0\n-dict={dictionary}\n");
    fs::write(dir.join("options"), options).unwrap();
}

/// `guided.py` finds the targets by these directories.
#[test]
fn every_target_has_a_corpus_directory() {
    let entries = fs::read_dir(corpus::repository("e2e/fuzz/corpus")).unwrap();
    let found = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let found = found.filter(|name| !name.starts_with('.'));
    assert_eq!(found.collect::<BTreeSet<_>>(), names());
}

#[test]
#[should_panic(expected = "wrong result for [7]")]
fn a_failed_check_is_a_crash_for_libfuzzer() {
    SELECTED.set(Some(Box::leak(Box::new(FuzzTarget {
        check: Box::new(|input| Err(format!("wrong result for {input:?}"))),
        ..crate::keys::target()
    }))));
    check(&[7]);
}

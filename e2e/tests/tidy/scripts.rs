//! The scripts that build, test and pack, run in a copy with stand-ins for the tools that they call.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use tempfile::TempDir;

/// Lists the ignored test `slow::one`, and reports one passed test.
const NEXTEST: &str = r#"case "$1 $2" in
--version*) echo cargo-nextest 0.99.0 ;;
*list) echo suite slow::one ;;
*run) echo "nextest got $*"
    echo '<testcase name="quick" classname="suite" time="1"/>' >target/nextest/default/junit.xml ;;
esac"#;

const OLD_GO: &str = "echo go version go1.19.8 linux/amd64";

struct Checkout(TempDir);

impl Checkout {
    fn with_table(table: &str) -> Self {
        let checkout = Checkout(tempfile::tempdir().unwrap());
        for script in [
            ".ci/tool.sh",
            "e2e/cargo-test.sh",
            "e2e/supply.sh",
            "e2e/test.sh",
            "e2e/parts/build.sh",
            "e2e/parts/has-go.sh",
        ] {
            checkout.write(
                script,
                &fs::read_to_string(crate::root().join(script)).unwrap(),
            );
        }
        checkout.write("e2e/ignored-tests.txt", table);
        checkout.write("e2e/clients/go.mod", "");
        checkout.write("target/nextest/default/junit.xml", "");
        checkout.write("Makefile", "test-e2e:\nfaults:\nparts:\n");
        checkout.program("cargo-nextest", NEXTEST);
        checkout.program("go", "[ $1 = version ] && echo go version go1.100.0");
        for name in ["apt-get", "cargo", "micromamba", "mount", "npm"] {
            checkout.program(name, "exit 1");
        }
        checkout
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn program(&self, name: &str, script: &str) {
        self.write(&format!("bin/{name}"), &format!("#!/bin/sh\n{script}\n"));
    }

    #[track_caller]
    fn assert_run(&self, command: &str, code: i32, words: &str) {
        let output = Command::new("bash")
            .args(["-c", &format!("PATH=$PWD/bin:$PATH {command} 2>&1")])
            .current_dir(self.0.path())
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("HOME", self.0.path())
            .env("TEST_BUILD", "--workspace")
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(text.contains(words), "{text}");
    }
}

#[test]
fn an_old_go_and_a_failed_build_of_the_parts_are_errors() {
    let checkout = Checkout::with_table("slow test-e2e go");
    checkout.write("Makefile", "parts:\n\te2e/parts/build.sh etcd\n");
    checkout.assert_run("e2e/test.sh e2e", 1, "real parts are missing");
    checkout.program("go", OLD_GO);
    checkout.assert_run("e2e/test.sh e2e", 1, "or newer (PATH has go1.19)");
}

#[test]
fn the_two_scopes_divide_the_tests_between_them() {
    let checkout = Checkout::with_table("slow test-e2e sh");
    checkout.assert_run(
        "TEST_THREADS=1 e2e/test.sh unit",
        0,
        "--test-threads 1 -E not package(sluice-e2e)\n",
    );
    let rest =
        "-E (package(sluice-e2e) | none() | (binary_id(=suite) & test(=slow::one))) - (none())";
    checkout.assert_run("e2e/test.sh e2e", 0, rest);
}

#[test]
fn make_test_ends_with_the_counts_and_fails_with_cargo() {
    let checkout = Checkout::with_table("");
    let passed = "echo 'test result: ok. 2 passed; 0 failed; 1 ignored'";
    let failed = "echo 'test result: FAILED. 1 passed; 3 failed; 0 ignored'; exit 101";
    for (cargo, code, words) in [
        ([passed, passed], 0, "4 passed, 0 failed; make test-e2e"),
        ([passed, failed], 101, "3 passed, 3 failed;"),
        ([passed, "exit 101"], 101, "did not build or finish"),
        ([passed, "[ $3 != --doc ]"], 1, "a doc test failed"),
        (["", ""], 1, "no test matches"),
    ] {
        checkout.program("cargo", &cargo.join("\n"));
        checkout.assert_run("e2e/cargo-test.sh", code, words);
    }
}

#[test]
fn an_ignored_test_runs_or_has_another_target() {
    for (table, code, words) in [
        ("slow test-e2e sh", 0, "-E (all()) - (none())\n"),
        ("slow test-e2e @mount", 0, "& test(=slow::one)))\n"),
        ("slow faults", 0, "1 run by make faults"),
        (
            "slow misspelt",
            1,
            "no target runs the ignored test slow::one",
        ),
        (
            "other test-e2e",
            1,
            "no target runs the ignored test slow::one",
        ),
    ] {
        Checkout::with_table(table).assert_run("e2e/test.sh all", code, words);
    }
}

#[test]
fn the_gate_excuses_only_a_refused_right() {
    for (need, code, words) in [
        ("@mount", 0, "the right to mount"),
        ("@misspelt", 1, "@misspelt"),
        ("playwright-core", 1, "the browser's driver"),
        ("go", 1, "PATH has go1.19"),
        ("no-such-program", 1, "no-such-program on PATH"),
    ] {
        let checkout = Checkout::with_table(&format!("slow test-e2e {need}"));
        checkout.program("go", OLD_GO);
        checkout.assert_run("SLUICE_EXPECT_TOOLS=1 e2e/test.sh needs", code, words);
    }
}

#[test]
fn doc_tests_run_only_if_there_are_any() {
    let checkout = Checkout::with_table("slow faults");
    checkout.write("config/src/lib.rs", "//! ```text\n//! a -> b\n//! ```\n");
    checkout.assert_run("e2e/test.sh all", 0, "nextest got");
    checkout.write("config/src/load.rs", "/// ```\n/// load();\n/// ```\n");
    checkout.assert_run("e2e/test.sh all", 1, "doc-tests FAILED");
}

#[test]
fn a_suitable_tool_on_path_is_used_outside_the_gate() {
    let checkout = Checkout::with_table("");
    for (version, code, words) in [
        ("2.9.0", 1, "installing"),
        ("3.0.0", 1, "installing"),
        ("2.55.1+ds", 0, "/bin/promtool"),
    ] {
        checkout.program("promtool", &format!("echo promtool, version {version}"));
        checkout.assert_run(".ci/tool.sh promtool", code, words);
    }
    checkout.assert_run(
        "SLUICE_EXPECT_TOOLS=1 .ci/tool.sh promtool",
        1,
        "installing",
    );
}

#[test]
fn a_binary_that_needs_a_newer_glibc_is_not_packed() {
    let checkout = Checkout::with_table("");
    checkout.write(".ci/tool.sh", "");
    checkout.program("git", "[ $1 != archive ] || tar -c Makefile");
    checkout.program("sluice", "echo packing >&2");
    // The first step of packing ends the run.
    checkout.program("uname", "exit 7");
    for (version, code, words) in [
        ("2.34", 7, "packing"),
        ("2.35", 1, "needs GLIBC_2.35,"),
        ("ABI_DT_RELR", 1, "needs GLIBC_ABI_DT_RELR,"),
    ] {
        let references = format!("printf '0x0 0x00 02 GLIBC_%s\\n' {version} 2.9");
        checkout.program("objdump", &references);
        checkout.assert_run("SLUICE=bin/sluice e2e/supply.sh dist", code, words);
    }
}

/// macOS has none of GNU's utilities.
#[test]
fn make_run_needs_no_program_but_cargo() {
    let checkout = Checkout::with_table("");
    let makefile = fs::read_to_string(crate::root().join("Makefile")).unwrap();
    checkout.write("Makefile", &makefile);
    checkout.program("cargo", "exit 0");
    checkout.write("target/debug/sluice", "#!/bin/sh\necho started $1 $2");
    let run = "PATH=$PWD/bin $(command -v make) run 2>errors && [ ! -s errors ]";
    checkout.assert_run(run, 0, "started run --dev");
}

#[test]
fn the_manuals_cargo_install_gives_the_binary_its_commit() {
    let checkout = Checkout::with_table("");
    checkout.program("git", "[ $1 = rev-parse ] && echo 3f2a9c41d07e");
    checkout.program("cargo", "echo $1 with commit $SLUICE_REVISION");
    let page = fs::read_to_string(crate::root().join("docs/deployment.md")).unwrap();
    let command = page.split('`').find(|code| code.contains("cargo install"));
    checkout.program("from-the-manual", command.unwrap());
    checkout.assert_run("from-the-manual", 0, "install with commit 3f2a9c41d07e");
}

#[test]
fn the_gate_runs_the_readmes_commands_without_the_callers_settings() {
    let checkout = Checkout::with_table("");
    let gate = fs::read_to_string(crate::root().join(".ci/run")).unwrap();
    checkout.write(".ci/run", &gate);
    checkout.write(".ci/serve.sh", "#!/bin/sh\nmake run");
    checkout.program("cargo", "echo cargo $*");
    let settings = "PROFILE=e2e ARGS=a TEST_THREADS=1 RUST_TEST_THREADS=1 MAKEFLAGS=-i";
    let make =
        "echo \"make $* [$(env | grep -E '^(PROFILE|ARGS|MAKEFLAGS|.*_THREADS|SLUICE_|AWS_)')]\"";
    checkout.program("make", make);
    let steps = "cargo clean --locked --workspace --profile dev\n\
                 ==> run\nmake run []\n==> test\nmake test []\n";
    checkout.assert_run(&format!("{settings} .ci/run readme"), 0, steps);
    for target in ["run", "test"] {
        checkout.program("make", &format!("[ $1 != {target} ]"));
        checkout.assert_run(".ci/run readme", 1, &format!("{target} FAILED"));
    }
}

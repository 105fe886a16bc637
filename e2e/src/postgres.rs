//! A real PostgreSQL server with a database of its own, from Debian's package or from `PATH`.

use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

use crate::ports;
use crate::process::{Process, eventually};

/// PostgreSQL refuses to run as root, so root runs it as `nobody`.
const NOBODY: u32 = 65534;
const LIMIT: Duration = Duration::from_secs(60);

/// A server that can be stopped and started again on its data and port.
pub struct Postgres {
    /// Its port.
    pub port: u16,
    /// Settings for the next start, as `name=value`.
    pub settings: Vec<String>,
    programs: PathBuf,
    process: Option<Process>,
    dir: TempDir,
}

fn programs() -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten();
    let debian = versions.flatten().map(|it| it.path().join("bin"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs = debian.chain(std::env::split_paths(&path));
    let found = dirs.find(|dir| dir.join("initdb").exists());
    found.expect("this test needs PostgreSQL: install it, or put initdb on PATH")
}

fn give_to_server(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).expect("root can change owners");
    }
}

impl Postgres {
    /// Creates a database with the superuser `sluice`, who needs no password. Starts nothing.
    ///
    /// # Panics
    /// When PostgreSQL is not installed.
    #[must_use]
    pub fn create() -> Postgres {
        let postgres = Postgres::empty();
        let mut initdb = postgres.command("initdb");
        initdb.args([
            "-D",
            "data",
            "-U",
            "sluice",
            "-A",
            "trust",
            "--no-sync",
            "--no-locale",
        ]);
        let output = initdb.output().expect("initdb starts");
        assert!(output.status.success(), "{output:?}");
        postgres
    }

    /// Copies the running server into a standby of it. Starts nothing.
    ///
    /// # Panics
    /// When the copy fails.
    #[must_use]
    pub fn standby(&self) -> Postgres {
        let standby = Postgres::empty();
        let mut copy = standby.command("pg_basebackup");
        copy.args(["-D", "data", "-R", "--checkpoint=fast", "--no-sync", "-d"]);
        let output = copy.arg(self.url("127.0.0.1")).output();
        let output = output.expect("pg_basebackup starts");
        assert!(output.status.success(), "{output:?}");
        standby
    }

    fn empty() -> Postgres {
        let postgres = Postgres {
            port: ports::free(),
            settings: vec!["listen_addresses=127.0.0.1".to_owned()],
            programs: programs(),
            process: None,
            dir: tempfile::tempdir().expect("a temporary directory"),
        };
        give_to_server(postgres.dir.path());
        postgres
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env_clear().current_dir(self.dir.path());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    fn client(&self, program: &str) -> Command {
        let mut command = self.command(program);
        command.args([
            "-U",
            "sluice",
            "-d",
            "postgres",
            "-p",
            &self.port.to_string(),
            "-h",
        ]);
        command.arg(self.dir.path());
        command
    }

    /// Its URL at `host`.
    #[must_use]
    pub fn url(&self, host: &str) -> String {
        format!("postgres://sluice@{host}:{}/postgres", self.port)
    }

    /// A file in its data directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("data").join(name)
    }

    /// Whether psql can connect to `url`.
    ///
    /// # Panics
    /// When psql cannot be started.
    #[must_use]
    pub fn psql_connects(&self, url: &str) -> bool {
        let output = self.command("psql").args(["-wc", "SELECT", url]).output();
        output.expect("psql starts").status.success()
    }

    /// Writes a file into its data directory.
    ///
    /// # Panics
    /// When it cannot be written.
    pub fn write(&self, name: &str, contents: &[u8]) {
        let path = self.path(name);
        std::fs::write(&path, contents).expect("the data directory is writable");
        let private = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(&path, private).expect("the file exists");
        give_to_server(&path);
    }

    /// Runs SQL, and returns what it prints.
    ///
    /// # Panics
    /// When it fails.
    #[expect(clippy::must_use_candidate, reason = "many statements print nothing")]
    pub fn sql(&self, statement: &str) -> String {
        let output = self.client("psql").args(["-Atc", statement]).output();
        let output = output.expect("psql starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Starts it and waits until it accepts queries.
    ///
    /// # Panics
    /// When it does not within a minute.
    pub async fn start(&mut self) {
        let mut command = self.command("postgres");
        command.args(["-D", "data", "-p", &self.port.to_string(), "-k"]);
        command.arg(self.dir.path());
        for setting in &self.settings {
            command.args(["-c", setting]);
        }
        self.process = Some(Process::start("postgres", self.dir.path(), &mut command));
        eventually("PostgreSQL to be ready", LIMIT, || async {
            let output = self
                .client("pg_isready")
                .output()
                .expect("pg_isready starts");
            output
                .status
                .success()
                .then_some(())
                .ok_or(format!("{output:?}"))
        })
        .await;
    }

    /// Stops it without a checkpoint, so that the next start has to run crash recovery.
    pub fn crash(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.signal(Signal::QUIT);
            process.wait_exit(LIMIT);
        }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // SIGKILL would leave its children and its shared memory behind.
        self.crash();
    }
}

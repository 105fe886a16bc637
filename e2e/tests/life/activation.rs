//! Listening sockets that a supervisor has opened: who connects before the process is there waits,
//! and is answered; they outlive an upgrade, and what cannot be used is said.

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::net::{AddressFamily, SocketType};
use rustix::process::{Pid, Signal, kill_process};
use sluice_e2e::load::Load;
use sluice_e2e::ports;
use sluice_e2e::process::{Process, eventually};
use sluice_e2e::site::Site;
use sluice_e2e::sluice::binary;

use crate::upstream::{Behind, QUICK};

const LIMIT: Duration = Duration::from_secs(60);

/// A supervisor's command: its standard input and output become the descriptors 3 and 4, and its
/// process the gateway's.
fn activated(site: &Site, variables: &str, given: [OwnedFd; 2]) -> Process {
    let script =
        format!("export {variables}; exec \"$0\" run --config \"$1\" 3<&0 4<&1 0</dev/null 1>&2");
    let [first, second] = given.map(Stdio::from);
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(binary());
    command.arg(site.path("sluice.yaml"));
    command.stdin(first).stdout(second);
    Process::start_given("sluice", site.dir.path(), &mut command)
}

fn listening(port: u16) -> OwnedFd {
    TcpListener::bind(("127.0.0.1", port)).unwrap().into()
}

/// Addresses that nobody has, in place of those where clients look.
fn elsewhere(site: &Site) -> [u16; 2] {
    let others = [ports::free(), ports::free()];
    let path = site.path("sluice.yaml");
    let mut text = std::fs::read_to_string(&path).unwrap();
    for (port, other) in site.ports.into_iter().zip(others) {
        let (address, other) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{other}"));
        text = text.replace(&address, &other);
    }
    site.write("sluice.yaml", &text);
    others
}

#[tokio::test(flavor = "multi_thread")]
async fn sockets_of_a_supervisor_are_taken_and_outlive_an_upgrade() {
    let behind = Behind::of("upgradeSocket: upgrade.sock\n").await;
    let site = &behind.site;
    let others = elsewhere(site);
    let [front, admin, _] = site.ports;
    // The other way round than the process file has them.
    let given = [listening(admin), listening(front)];
    let early = tokio::spawn({
        let user = site.user();
        async move { user.once("GET", QUICK, "").await }
    });
    let names = "LISTEN_PID=$$ LISTEN_FDS=2 LISTEN_FDNAMES=admin:gateway";
    let mut gateway = site.gateway();
    let process = activated(site, names, given);
    let first = process.id();
    gateway.replace(process);
    gateway.ready().await;
    let early = early.await.unwrap().unwrap();
    assert!([200, 503].contains(&early.status.as_u16()), "{early:?}");
    for port in others {
        let other = tokio::net::TcpStream::connect(("127.0.0.1", port)).await;
        assert!(other.is_err(), "nobody listens at the file's address");
    }
    let load = Load::start(&site.user(), QUICK);
    load.more(20).await;

    // The process starts the next one, which is told of no sockets but by the other.
    gateway.process().unwrap().signal(Signal::USR2);
    assert_eq!(gateway.process().unwrap().wait_exit(LIMIT).code(), Some(0));
    let log = std::fs::read_to_string(site.path("sluice.log")).unwrap();
    let started = log.lines().find(|line| line.contains("started the new"));
    let number = started.and_then(|line| line.rsplit("process=").next());
    let number: i32 = number.unwrap().trim().parse().unwrap();
    let next = Stray(Pid::from_raw(number).unwrap());
    assert_ne!(i64::from(first), i64::from(number));
    let environment = std::fs::read_to_string(format!("/proc/{number}/environ")).unwrap();
    assert!(!environment.contains("LISTEN_"), "{environment}");
    gateway.ready().await;
    load.more(20).await;

    // And the one after it, which a person starts.
    let mut third = gateway.successor();
    eventually("the second one to end", LIMIT, || async {
        match std::path::Path::new(&format!("/proc/{number}/exe")).exists() {
            true => Err("it runs".to_owned()),
            false => Ok(()),
        }
    })
    .await;
    gateway.ready().await;
    load.more(20).await;
    load.end("three processes on the supervisor's sockets")
        .await;
    assert!(!third.has_ended(), "{}", third.log_tail(5));
    drop(next);
    let _ = gateway.replace(third);
}

/// A process that was not started here.
struct Stray(Pid);

impl Drop for Stray {
    fn drop(&mut self) {
        // An error means that it is gone already.
        let _ = kill_process(self.0, Signal::KILL);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sockets_without_names_are_taken_in_order_and_others_processes_are_not() {
    let behind = Behind::of("").await;
    let site = &behind.site;
    let own = std::fs::read_to_string(site.path("sluice.yaml")).unwrap();
    elsewhere(site);
    let [front, admin, _] = site.ports;
    let mut gateway = site.gateway();
    let given = [listening(front), listening(admin)];
    let unit = "LISTEN_PID=$$ LISTEN_FDS=2 LISTEN_FDNAMES=sluice.socket:sluice.socket";
    gateway.replace(activated(site, unit, given));
    gateway.ready().await;
    let answer = site.user().once("GET", QUICK, "").await.unwrap();
    assert_eq!(answer.status, 200);
    gateway.kill();

    // Those of another process are that one's, and the file's addresses count.
    site.write("sluice.yaml", &own);
    let nothing = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
    gateway.replace(activated(
        site,
        "LISTEN_PID=1 LISTEN_FDS=2",
        [nothing(), nothing()],
    ));
    gateway.ready().await;
    let answer = site.user().once("GET", QUICK, "").await.unwrap();
    assert_eq!(answer.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_no_listening_socket_is_said() {
    let behind = Behind::of("").await;
    let site = &behind.site;
    let nothing = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
    let quiet = || rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    let datagrams = || OwnedFd::from(std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    let cases: [(&str, [OwnedFd; 2], &str); 6] = [
        (
            "LISTEN_FDS=1",
            [nothing(), nothing()],
            "descriptor 3 of the supervisor (\"\") is not a listening TCP socket: fd 3 is not a socket",
        ),
        (
            "LISTEN_FDS=2 LISTEN_FDNAMES=gateway:admin",
            [listening(0), quiet()],
            "descriptor 4 of the supervisor (\"admin\") is not a listening TCP socket: it does not listen",
        ),
        (
            "LISTEN_FDS=1",
            [datagrams(), nothing()],
            "is not a listening TCP socket: fd 3 is not a valid tcp socket",
        ),
        (
            "LISTEN_FDS=2 LISTEN_FDNAMES=gateway:sluice.socket",
            [listening(0), listening(0)],
            "descriptor 4 of the supervisor is called \"sluice.socket\"",
        ),
        (
            "LISTEN_FDS=3",
            [listening(0), listening(0)],
            "passed 3 sockets, but the configuration file has 2 listeners: gateway, admin",
        ),
        (
            "LISTEN_FDS=some",
            [nothing(), nothing()],
            "LISTEN_FDS=\"some\" is not a number",
        ),
    ];
    for (variables, given, says) in cases {
        let mut process = activated(site, &format!("LISTEN_PID=$$ {variables}"), given);
        let code = process.wait_exit(LIMIT).code();
        let said = process.log_tail(1);
        assert_eq!(code, Some(1), "{variables}: {said}");
        assert!(said.contains(says), "{variables}: {said}");
    }
}

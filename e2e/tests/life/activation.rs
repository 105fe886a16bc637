//! Socket activation: early clients wait for the process, the sockets survive an upgrade, and
//! unusable descriptors are reported.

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

use crate::upstream::{Fixture, QUICK};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts the gateway as a supervisor would. The shell moves stdin and stdout to descriptors 3 and
/// 4 and then calls exec, so `$$` is the gateway's PID.
fn start_activated(site: &Site, variables: &str, sockets: [OwnedFd; 2]) -> Process {
    let script =
        format!("export {variables}; exec \"$0\" run --config \"$1\" 3<&0 4<&1 0</dev/null 1>&2");
    let [first, second] = sockets.map(Stdio::from);
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(binary());
    command.arg(site.path("sluice.yaml"));
    command.stdin(first).stdout(second);
    Process::start_with_stdio("sluice", site.dir.path(), &mut command)
}

fn listening(port: u16) -> OwnedFd {
    TcpListener::bind(("127.0.0.1", port)).unwrap().into()
}

/// Changes the configured listeners to unused ports, and returns those. Clients can then reach the
/// gateway only through the inherited sockets.
fn move_listeners(site: &Site) -> [u16; 2] {
    let others = [ports::free(), ports::free()];
    let path = site.path("sluice.yaml");
    let mut text = std::fs::read_to_string(&path).unwrap();
    for (port, other) in site.ports.into_iter().zip(others) {
        let address = format!("127.0.0.1:{port}");
        let other = format!("127.0.0.1:{other}");
        text = text.replace(&address, &other);
    }
    site.write("sluice.yaml", &text);
    others
}

#[tokio::test(flavor = "multi_thread")]
async fn inherited_sockets_are_used_and_survive_an_upgrade() {
    let fixture = Fixture::of("upgradeSocket: upgrade.sock\n").await;
    let site = &fixture.site;
    let others = move_listeners(site);
    let [front, admin, _] = site.ports;
    // The reverse of the order in the configuration file, so that the names must be used.
    let sockets = [listening(admin), listening(front)];
    let early = tokio::spawn({
        let user = site.superuser_client();
        async move { user.once("GET", QUICK, "").await }
    });
    let names = "LISTEN_PID=$$ LISTEN_FDS=2 LISTEN_FDNAMES=admin:gateway";
    let mut gateway = site.gateway();
    let process = start_activated(site, names, sockets);
    let first = process.id();
    gateway.replace(process);
    gateway.ready().await;
    let early = early.await.unwrap().unwrap();
    assert!([200, 503].contains(&early.status.as_u16()), "{early:?}");
    for port in others {
        let other = tokio::net::TcpStream::connect(("127.0.0.1", port)).await;
        assert!(other.is_err(), "the configured address is not bound");
    }
    let load = Load::start(&site.superuser_client(), QUICK);
    load.more(20).await;

    // The new process must get the sockets from the old one, not from `LISTEN_*`.
    gateway.process().unwrap().signal(Signal::USR2);
    assert_eq!(
        gateway.process().unwrap().wait_exit(TIMEOUT).code(),
        Some(0)
    );
    let log = std::fs::read_to_string(site.path("sluice.log")).unwrap();
    let started = log.lines().find(|line| line.contains("started the new"));
    let number = started.and_then(|line| line.rsplit("process=").next());
    let number: i32 = number.unwrap().trim().parse().unwrap();
    let next = KillOnDrop(Pid::from_raw(number).unwrap());
    assert_ne!(i64::from(first), i64::from(number));
    let environment = std::fs::read_to_string(format!("/proc/{number}/environ")).unwrap();
    assert!(!environment.contains("LISTEN_"), "{environment}");
    gateway.ready().await;
    load.more(20).await;

    // A third process, started by hand.
    let mut third = gateway.successor();
    eventually("the second process to exit", TIMEOUT, || async {
        if std::path::Path::new(&format!("/proc/{number}/exe")).exists() {
            Err("still running".to_owned())
        } else {
            Ok(())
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

/// A process that the gateway started. It is killed on drop.
struct KillOnDrop(Pid);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // An error means that it is gone already.
        let _ = kill_process(self.0, Signal::KILL);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unnamed_sockets_are_used_in_order_only_if_listen_pid_matches() {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let own = std::fs::read_to_string(site.path("sluice.yaml")).unwrap();
    move_listeners(site);
    let [front, admin, _] = site.ports;
    let mut gateway = site.gateway();
    let sockets = [listening(front), listening(admin)];
    let unit = "LISTEN_PID=$$ LISTEN_FDS=2 LISTEN_FDNAMES=sluice.socket:sluice.socket";
    gateway.replace(start_activated(site, unit, sockets));
    gateway.ready().await;
    let response = site
        .superuser_client()
        .once("GET", QUICK, "")
        .await
        .unwrap();
    assert_eq!(response.status, 200);
    gateway.kill();

    // `LISTEN_PID` names another process, so the gateway binds the configured addresses.
    site.write("sluice.yaml", &own);
    let dev_null = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
    gateway.replace(start_activated(
        site,
        "LISTEN_PID=1 LISTEN_FDS=2",
        [dev_null(), dev_null()],
    ));
    gateway.ready().await;
    let response = site
        .superuser_client()
        .once("GET", QUICK, "")
        .await
        .unwrap();
    assert_eq!(response.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_inherited_descriptors_are_reported() {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let dev_null = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
    let not_listening =
        || rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    let datagrams = || OwnedFd::from(std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    let cases: [(&str, [OwnedFd; 2], &str); 6] = [
        (
            "LISTEN_FDS=1",
            [dev_null(), dev_null()],
            "descriptor 3 of the supervisor (\"\") is not a listening TCP socket: fd 3 is not a socket",
        ),
        (
            "LISTEN_FDS=2 LISTEN_FDNAMES=gateway:admin",
            [listening(0), not_listening()],
            "descriptor 4 of the supervisor (\"admin\") is not a listening TCP socket: it does not listen",
        ),
        (
            "LISTEN_FDS=1",
            [datagrams(), dev_null()],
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
            [dev_null(), dev_null()],
            "LISTEN_FDS=\"some\" is not a number",
        ),
    ];
    for (variables, sockets, expected) in cases {
        let mut process = start_activated(site, &format!("LISTEN_PID=$$ {variables}"), sockets);
        let code = process.wait_exit(TIMEOUT).code();
        let output = process.log_tail(1);
        assert_eq!(code, Some(1), "{variables}: {output}");
        assert!(output.contains(expected), "{variables}: {output}");
    }
}

//! Listening sockets that a supervisor has opened, by systemd's protocol of socket activation.
//!
//! `LISTEN_PID` says for which process they are, `LISTEN_FDS` how many, from descriptor 3 on, and
//! `LISTEN_FDNAMES` what each is called. A name of a listener (see [`Role`]) is for that listener;
//! where there is no such name among them, as systemd names sockets after their unit, they are for
//! the listeners in order. What cannot be used is a fault with its number and name, and nothing is
//! served: a process that binds an address of its own instead would surprise. Has to be asked before
//! the process has threads, since it takes the variables away.

use std::net::TcpListener;

use listenfd::ListenFd;
use rustix::net::sockopt::socket_acceptconn;

use super::sockets::Role;

/// The variables, none of which is a child's business.
pub(super) const VARIABLES: [&str; 3] = ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"];

/// The descriptor of the first.
const FIRST: usize = 3;

/// Why the supervisor's sockets cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ActivationError {
    /// How many there are is not said.
    #[error(
        "LISTEN_FDS={said:?} is not a number of sockets; the supervisor sets it with LISTEN_PID"
    )]
    Count {
        /// What is said instead.
        said: String,
    },
    /// There is nothing to serve by it.
    #[error(
        "the supervisor passed {count} sockets, but the configuration file has {} listeners: {}; remove the others from the socket units, or add `admin` or `metastore.etcd`",
        known.len(),
        known.join(", ")
    )]
    TooMany {
        /// Sockets.
        count: usize,
        /// Listeners.
        known: Vec<&'static str>,
    },
    /// A name that is nobody's beside one that is somebody's.
    #[error(
        "descriptor {number} of the supervisor is called {name:?}; name each socket `gateway`, `admin`, `etcd` or `webhook` (FileDescriptorName=), or none"
    )]
    Name {
        /// Its number.
        number: usize,
        /// Its name.
        name: String,
    },
    /// A listener that the process file does not have.
    #[error(
        "descriptor {number} of the supervisor is for {name:?}, which the configuration file does not have"
    )]
    NotServed {
        /// Its number.
        number: usize,
        /// Its name.
        name: &'static str,
    },
    /// One listener has one address.
    #[error(
        "the supervisor passed two sockets called {name:?}, but there is only one such listener"
    )]
    Twice {
        /// Their name.
        name: &'static str,
    },
    /// Something else.
    #[error(
        "descriptor {number} of the supervisor ({name:?}) is not a listening TCP socket: {why}; use ListenStream= with an address and Accept=no"
    )]
    Kind {
        /// Its number.
        number: usize,
        /// Its name.
        name: String,
        /// What it is.
        why: String,
    },
}

/// Takes what the environment offers to this process, for the listeners that it has.
pub(super) fn take(roles: &[Role]) -> Result<Vec<(Role, TcpListener)>, ActivationError> {
    let own = std::process::id().to_string();
    if std::env::var("LISTEN_PID").ok().as_deref() != Some(&own) {
        return Ok(Vec::new());
    }
    let said = std::env::var("LISTEN_FDS").unwrap_or_default();
    let count: usize = match said.parse() {
        Ok(count) => count,
        Err(_) => return Err(ActivationError::Count { said }),
    };
    let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
    let names: Vec<&str> = names.split(':').collect();
    let assigned = assign(&names, count, roles)?;
    let mut offered = ListenFd::from_env();
    let mut taken = Vec::new();
    for (place, role) in assigned.into_iter().enumerate() {
        let socket = adopt(&mut offered, place).map_err(|why| ActivationError::Kind {
            number: FIRST + place,
            name: (*names.get(place).unwrap_or(&"")).to_owned(),
            why,
        })?;
        taken.push((role, socket));
    }
    Ok(taken)
}

/// The socket at a place, made as those that the process opens itself.
fn adopt(offered: &mut ListenFd, place: usize) -> Result<TcpListener, String> {
    let socket = offered.take_tcp_listener(place);
    let socket = socket.map_err(|error| error.to_string())?;
    let socket = socket.ok_or("it is not open")?;
    match socket_acceptconn(&socket) {
        Ok(true) => {}
        Ok(false) => return Err("it does not listen".to_owned()),
        Err(error) => return Err(error.to_string()),
    }
    socket
        .set_nonblocking(true)
        .map_err(|error| error.to_string())?;
    Ok(socket)
}

/// Whose each of `count` sockets is.
fn assign(names: &[&str], count: usize, roles: &[Role]) -> Result<Vec<Role>, ActivationError> {
    if count > roles.len() {
        let known = roles.iter().map(|role| role.name()).collect();
        return Err(ActivationError::TooMany { count, known });
    }
    let names = names.get(..count).unwrap_or(names);
    let is_named = names.iter().any(|name| Role::named(name).is_some());
    if !is_named {
        return Ok(roles.iter().copied().take(count).collect());
    }
    let mut assigned = Vec::new();
    for place in 0..count {
        let number = FIRST + place;
        let name = names.get(place).copied().unwrap_or_default();
        let Some(role) = Role::named(name) else {
            let name = name.to_owned();
            return Err(ActivationError::Name { number, name });
        };
        let name = role.name();
        if !roles.contains(&role) {
            return Err(ActivationError::NotServed { number, name });
        }
        if assigned.contains(&role) {
            return Err(ActivationError::Twice { name });
        }
        assigned.push(role);
    }
    Ok(assigned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Role::{Admin, Etcd, Gateway};

    fn assigned(names: &str, count: usize, roles: &[Role]) -> Result<Vec<Role>, String> {
        let names: Vec<&str> = names.split(':').collect();
        assign(&names, count, roles).map_err(|error| error.to_string())
    }

    #[test]
    fn names_of_listeners_pick_them_and_other_names_leave_it_to_the_order() {
        let all = [Gateway, Admin, Etcd];
        for (names, count, expected) in [
            ("", 0, &[][..]),
            ("", 1, &[Gateway]),
            ("", 3, &[Gateway, Admin, Etcd]),
            ("sluice.socket:sluice.socket", 2, &[Gateway, Admin]),
            ("unknown", 2, &[Gateway, Admin]),
            ("admin:gateway", 2, &[Admin, Gateway]),
            ("etcd", 1, &[Etcd]),
            // What is beyond the number is not looked at.
            ("x:admin", 1, &[Gateway]),
        ] {
            assert_eq!(assigned(names, count, &all).unwrap(), expected, "{names}");
        }
        let with_etcd = [Gateway, Etcd];
        assert_eq!(assigned("", 2, &with_etcd).unwrap(), [Gateway, Etcd]);
    }

    #[test]
    fn what_fits_no_listener_is_said() {
        for (names, count, says) in [
            ("", 3, "has 2 listeners: gateway, admin"),
            (
                "gateway:sluice.socket",
                2,
                "descriptor 4 of the supervisor is called \"sluice.socket\"",
            ),
            (
                "gateway",
                2,
                "descriptor 4 of the supervisor is called \"\"",
            ),
            (
                "admin:etcd",
                2,
                "descriptor 4 of the supervisor is for \"etcd\"",
            ),
            ("admin:admin", 2, "two sockets called \"admin\""),
        ] {
            let said = assigned(names, count, &[Gateway, Admin]).unwrap_err();
            assert!(said.contains(says), "{names}: {said}");
        }
    }
}

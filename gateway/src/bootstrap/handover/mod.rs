//! One process hands its listening sockets, and then its data directory, to the next one.
//!
//! ```text
//!  new                                  old
//!   | hello ------------------------->   | serves on
//!   | <------------- sockets (SCM_RIGHTS)|
//!   | reads files, probes clusters       |
//!   | reads the store ahead              | writes on
//!   | store? ------------------------>   | lets the store's clients end, closes the store
//!   | <------------------------- store!  |
//!   | reads the rest of it, and opens it |
//!   | ready ------------------------->   | accepts no more
//!   | <------------------------ leaving  | drains, ends
//! ```
//! Sockets that have names go by them: their names follow the word, each as a word, `-` where there is
//! none. Without a name among them there is the word alone, as it was before there were names.
//! Over a Unix socket that only the same user may open. The listening sockets are never closed:
//! whoever connects while nobody accepts waits in the kernel's queue. Until it is ready the new
//! process may fail at any point: the old one hears its line break, and serves on, after it has
//! opened its store again where that was let go. Without a store the old one never stops.
//! Knows nothing of what is served.

mod give;
mod line;
mod take;

use std::net::TcpListener;
use std::path::PathBuf;

pub(super) use give::{Asked, Giver, spawn_successor};
pub(super) use take::Taking;

/// The first word of a new process; changes with the words.
const HELLO: &str = "sluice-upgrade-1";
const SOCKETS: &str = "sockets";
const STORE_WANTED: &str = "store?";
const STORE_FREE: &str = "store!";
const READY: &str = "ready";
const LEAVING: &str = "leaving";

/// A socket on its way to the next process.
#[derive(Debug)]
pub(super) struct Handed {
    /// What it is called; by where it listens where it is not.
    pub(super) name: Option<String>,
    pub(super) socket: TcpListener,
}

/// A socket without a name, where others have one.
const NAMELESS: &str = "-";

/// Why a process cannot take over, or cannot be taken over.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandoverError {
    /// The socket cannot be used.
    #[error("upgrade socket {}: {source}; use a path in a directory owned by the user of this process", path.display())]
    Socket {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The process file names none.
    #[error(
        "--upgrade needs `upgradeSocket` in the configuration file of both the running and the new process"
    )]
    NoSocket,
    /// The other one speaks otherwise.
    #[error(
        "the running process is incompatible (it replied {said:?}); stop it and start this one without --upgrade"
    )]
    Strange {
        /// Its words.
        said: String,
    },
    /// The line broke.
    #[error("the connection to the other process failed: {0}")]
    Line(#[from] std::io::Error),
    /// What is needed to serve is not there.
    #[error("not ready within {after:?}, so the running process keeps serving: {why}")]
    NotReady {
        /// How long it was waited for.
        after: std::time::Duration,
        /// What is missing.
        why: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listening() -> Handed {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        Handed { name: None, socket }
    }

    fn called(name: &str) -> Handed {
        Handed {
            name: Some(name.to_owned()),
            ..listening()
        }
    }

    #[tokio::test]
    async fn sockets_and_store_change_hands() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("upgrade.sock");
        let nobody = Taking::begin(&path).await.unwrap();
        assert!(nobody.is_none(), "nobody is there");
        let sockets = vec![listening(), listening()];
        let addresses: Vec<_> = sockets
            .iter()
            .map(|it| it.socket.local_addr().unwrap())
            .collect();
        let mut giver = Giver::listen(&path, sockets).unwrap();
        let old = tokio::spawn(async move {
            let mut heard = Vec::new();
            loop {
                match giver.next().await {
                    Asked::Store(done) => {
                        heard.push("store");
                        done.send(()).unwrap();
                    }
                    Asked::Leave { left, .. } => {
                        heard.push("leave");
                        left.send(()).unwrap();
                        return heard;
                    }
                    Asked::Gone => heard.push("gone"),
                }
            }
        });
        // The first one fails after it was given the store, the second one before.
        let (mut first, given) = Taking::begin(&path).await.unwrap().unwrap();
        let given: Vec<_> = given
            .iter()
            .map(|it| it.socket.local_addr().unwrap())
            .collect();
        assert_eq!(given, addresses);
        first.data_directory().await.unwrap();
        drop(first);
        drop(Taking::begin(&path).await.unwrap().unwrap());
        let (mut third, _) = Taking::begin(&path).await.unwrap().unwrap();
        third.data_directory().await.unwrap();
        third.ready().await.unwrap();
        assert_eq!(old.await.unwrap(), ["store", "gone", "store", "leave"]);
    }

    #[tokio::test]
    async fn names_go_along_with_their_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("upgrade.sock");
        for (sockets, expected) in [
            (vec![listening(), listening()], [None, None]),
            (vec![listening(), called("admin")], [None, Some("admin")]),
            (
                vec![called("gateway"), listening()],
                [Some("gateway"), None],
            ),
        ] {
            let _giver = Giver::listen(&path, sockets).unwrap();
            let (_taking, given) = Taking::begin(&path).await.unwrap().unwrap();
            let names: Vec<Option<&str>> = given.iter().map(|it| it.name.as_deref()).collect();
            assert_eq!(names, expected);
        }
    }

    #[tokio::test]
    async fn a_stranger_is_hung_up_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("upgrade.sock");
        let _giver = Giver::listen(&path, vec![listening()]).unwrap();
        let stream = tokio::net::UnixStream::connect(&path).await.unwrap();
        let mut stranger = line::Line::new(stream);
        stranger.say("GET / HTTP/1.1", &[]).await.unwrap();
        assert!(stranger.hear().await.unwrap().is_none());
        // And the next one is heard.
        assert!(Taking::begin(&path).await.unwrap().is_some());
    }

    #[tokio::test]
    async fn an_old_one_that_dies_leaves_everything() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("upgrade.sock");
        let giver = Giver::listen(&path, vec![listening()]).unwrap();
        let (mut taking, given) = Taking::begin(&path).await.unwrap().unwrap();
        assert_eq!(given.len(), 1);
        drop(giver);
        taking.data_directory().await.unwrap();
        taking.ready().await.unwrap();
    }
}

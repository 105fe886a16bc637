//! The connection of a restore to its cluster, with retries and a shared timeout.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Method, StatusCode};
use serde_json::Value;
use sluice_kube::{Error, Limits, Path, Request, Response};
use sluice_migrate::Report as _;
use sluice_proxy::upstream::{Cluster, UpstreamError};

use super::RestoreArgs;
use crate::cli::kubeconfig::{Target, TargetError};
use crate::cli::output::printable;
use crate::cli::progress::Progress;
use crate::direct_api::Api;

/// The field manager of every write. An object that still has it was not restored to the end.
pub(super) const MANAGER: &str = "sluice-restore";

/// A little more than an apiserver's own timeout, and room for a page of metadata.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(70),
    bytes: 64 << 20,
};
const PAUSE: Duration = Duration::from_millis(500);
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);
/// A credential that is rejected this soon has not expired, so a new one would not help.
const CREDENTIAL_AGE_MIN: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum ConnectError {
    #[error(transparent)]
    Kubeconfig(#[from] TargetError),
    #[error(transparent)]
    Cluster(#[from] UpstreamError),
    #[error("cannot use {0}: {1}")]
    Server(String, Error),
}

struct Connection {
    api: Api,
    server: String,
    opened: Instant,
    _cluster: Arc<Cluster>,
}

impl Connection {
    async fn open(args: &RestoreArgs) -> Result<Self, ConnectError> {
        let target = Target::load(Some(&args.target), args.target_context.as_deref(), None)?;
        let cluster = Cluster::spawn(target.spec)?;
        let server = cluster.endpoints().pop().map(|it| it.id.to_string());
        let server = server.unwrap_or_default();
        let connected = async {
            let api = Api::connect(&cluster, &server).await?;
            // Any authenticated user may read this.
            api.client_with(LIMITS).get(Path::fixed("/api")).await?;
            Ok(api)
        };
        let api = connected.await;
        Ok(Connection {
            api: api.map_err(|error| ConnectError::Server(server.clone(), error))?,
            server,
            opened: Instant::now(),
            _cluster: cluster,
        })
    }
}

pub(super) struct Session<'a> {
    args: &'a RestoreArgs,
    pub(super) progress: Progress,
    connection: RefCell<Rc<Connection>>,
    is_reconnecting: Cell<bool>,
    /// When the first wait since the last progress began.
    waiting_since: Cell<Option<Instant>>,
    last_message: Cell<Option<Instant>>,
}

impl<'a> Session<'a> {
    pub(super) async fn open(args: &'a RestoreArgs) -> Result<Self, ConnectError> {
        Ok(Session {
            args,
            progress: Progress::new(),
            connection: RefCell::new(Rc::new(Box::pin(Connection::open(args)).await?)),
            is_reconnecting: Cell::new(false),
            waiting_since: Cell::new(None),
            last_message: Cell::new(None),
        })
    }

    pub(super) fn server(&self) -> String {
        self.connection.borrow().server.clone()
    }

    pub(super) fn say(&self, text: &str) {
        self.progress.say(&printable(text));
    }

    /// Starts the timeout again.
    pub(super) fn made_progress(&self) {
        self.waiting_since.set(None);
    }

    /// Sleeps before another attempt, or returns false if the time is up. All objects share the
    /// timeout, so that a thousand stuck objects take no longer than one.
    pub(super) async fn wait(&self, cause: &str) -> bool {
        let since = self.waiting_since.get().unwrap_or_else(Instant::now);
        self.waiting_since.set(Some(since));
        if since.elapsed() >= self.args.timeout {
            return false;
        }
        let last = self.last_message.get();
        if last.is_none_or(|it| it.elapsed() >= MESSAGE_INTERVAL) {
            self.last_message.set(Some(Instant::now()));
            self.say(&format!("waiting: {cause}"));
        }
        tokio::time::sleep(PAUSE).await;
        true
    }

    /// Repeats a request while the error is temporary. That is safe for writes too: a creation
    /// then conflicts, and a patch has the same effect or fails its precondition.
    pub(super) async fn send(&self, request: Request) -> Result<Value, Error> {
        loop {
            let connection = Rc::clone(&self.connection.borrow());
            let client = connection.api.client_with(LIMITS);
            let response = Box::pin(client.send(request.clone())).await;
            let error = match response.and_then(Response::json) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let is_broken = matches!(error, Error::Unreachable(_) | Error::Timeout(_))
                || (error.status() == Some(StatusCode::UNAUTHORIZED)
                    && connection.opened.elapsed() >= CREDENTIAL_AGE_MIN);
            if !(is_broken || is_temporary(&error)) || !self.wait(&error.to_string()).await {
                return Err(error);
            }
            if is_broken {
                self.replace(&connection).await;
            }
        }
    }

    /// Also runs the kubeconfig's plugin again. If it fails, the next attempt fails and comes back.
    async fn replace(&self, broken: &Rc<Connection>) {
        let is_current = Rc::ptr_eq(broken, &self.connection.borrow());
        if is_current && !self.is_reconnecting.replace(true) {
            if let Ok(connection) = Box::pin(Connection::open(self.args)).await {
                self.connection.replace(Rc::new(connection));
            }
            self.is_reconnecting.set(false);
        }
    }

    /// Sends a request once, for resources that may well be unavailable.
    pub(super) async fn try_once(&self, request: Request) -> Result<Value, Error> {
        let connection = Rc::clone(&self.connection.borrow());
        let client = connection.api.client_with(LIMITS);
        Box::pin(client.send(request)).await?.json()
    }

    pub(super) async fn get(&self, path: Path) -> Result<Option<Value>, Error> {
        match self.send(Request::get(path)).await {
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) async fn create(&self, collection: Path, object: &Value) -> Result<Value, Error> {
        let request = Request::new(Method::POST, collection).param("fieldManager", MANAGER);
        let body = object.to_string().into();
        self.send(request.body("application/json", body)).await
    }

    pub(super) async fn patch(&self, path: Path, patch: &Value) -> Result<Value, Error> {
        self.patch_as(MANAGER, path, patch).await
    }

    /// A merge patch of an object that the restore did not create, and so must not mark.
    pub(super) async fn patch_other(&self, path: Path, patch: &Value) -> Result<Value, Error> {
        self.patch_as("sluice", path, patch).await
    }

    async fn patch_as(&self, manager: &str, path: Path, patch: &Value) -> Result<Value, Error> {
        let request = Request::new(Method::PATCH, path).param("fieldManager", manager);
        let request = request.body("application/merge-patch+json", patch.to_string().into());
        self.send(request).await
    }
}

fn is_temporary(error: &Error) -> bool {
    match error.status().map(|it| it.as_u16()) {
        Some(429 | 502..=504) => true,
        // The webhook's pods may have just been restored.
        Some(500) => error.to_string().contains("webhook"),
        _ => false,
    }
}

pub(super) fn is_conflict(error: &Error) -> bool {
    error.status() == Some(StatusCode::CONFLICT)
}

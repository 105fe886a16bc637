//! The verbs of Kubernetes' authorization attributes. They are not HTTP methods: a GET of a
//! collection is a `list` or a `watch`, a DELETE of one a `deletecollection`.

use http::Method;

/// A request's verb, as RBAC and the audit log name it.
///
/// Resource requests use the Kubernetes verbs, and other paths use the lower-case HTTP method.
/// `get`, `patch` and `delete` occur in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verb {
    /// Read one object, or a non-resource path.
    Get,
    /// Read a collection.
    List,
    /// Watch a collection.
    Watch,
    /// Create an object, or POST to a subresource.
    Create,
    /// Replace an object.
    Update,
    /// Patch an object.
    Patch,
    /// Remove one object.
    Delete,
    /// Remove a collection.
    DeleteCollection,
    /// The `/api/v1/proxy/...` path form, which kube-apiserver still parses but no longer serves.
    Proxy,
    /// A resource request whose method has no verb. Only `*` authorizes it.
    Empty,
    /// HEAD on a non-resource path.
    Head,
    /// OPTIONS on a non-resource path.
    Options,
    /// POST on a non-resource path.
    Post,
    /// PUT on a non-resource path.
    Put,
    /// Any other method on a non-resource path. The request info keeps its name.
    Other,
}

impl Verb {
    /// The verb as a string. [`Verb::Other`] gives `other`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Watch => "watch",
            Verb::Create => "create",
            Verb::Update => "update",
            Verb::Patch => "patch",
            Verb::Delete => "delete",
            Verb::DeleteCollection => "deletecollection",
            Verb::Proxy => "proxy",
            Verb::Empty => "",
            Verb::Head => "head",
            Verb::Options => "options",
            Verb::Post => "post",
            Verb::Put => "put",
            Verb::Other => "other",
        }
    }

    /// Whether kube-apiserver's in-flight limits count it as read-only. Whether a retry is safe
    /// depends on the method instead.
    #[must_use]
    pub fn is_read_only(self) -> bool {
        matches!(self, Verb::Get | Verb::List | Verb::Watch)
    }

    /// The verb of a resource request, before it is adjusted for collections.
    pub(super) fn of_resource(method: &Method) -> Self {
        match *method {
            Method::GET | Method::HEAD => Verb::Get,
            Method::POST => Verb::Create,
            Method::PUT => Verb::Update,
            Method::PATCH => Verb::Patch,
            Method::DELETE => Verb::Delete,
            _ => Verb::Empty,
        }
    }

    /// The verb of a non-resource request.
    pub(super) fn of_path(method: &Method) -> Self {
        match *method {
            Method::GET => Verb::Get,
            Method::HEAD => Verb::Head,
            Method::POST => Verb::Post,
            Method::PUT => Verb::Put,
            Method::PATCH => Verb::Patch,
            Method::DELETE => Verb::Delete,
            Method::OPTIONS => Verb::Options,
            _ => Verb::Other,
        }
    }
}

impl std::fmt::Display for Verb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

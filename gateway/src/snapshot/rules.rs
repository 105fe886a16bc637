//! The rule files that a snapshot was compiled from.

/// The name and text of each file.
type Files = Vec<(String, String)>;

#[derive(Default)]
pub(crate) struct ActiveRules {
    /// Equal on replicas that have the same rules.
    pub(crate) digest: String,
    /// A function, because removing the keys from the texts parses every file.
    files: Option<Box<dyn Fn() -> Files + Send + Sync>>,
}

impl ActiveRules {
    pub(crate) fn new(digest: String, files: impl Fn() -> Files + Send + Sync + 'static) -> Self {
        ActiveRules {
            digest,
            files: Some(Box::new(files)),
        }
    }

    /// The files, without embedded keys. Blocking.
    pub(crate) fn files(&self) -> Files {
        self.files.as_ref().map(|it| it()).unwrap_or_default()
    }
}

//! Keys, certificates and tokens, either in a file that may be rotated or inline in the
//! configuration.
//!
//! The contents are opaque here. `Debug` shows only the source, so that secrets stay out of logs.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// PEM text or a token, with its source.
#[derive(Clone, PartialEq, Eq)]
pub struct Material {
    place: PathBuf,
    inline: Option<Arc<[u8]>>,
}

impl Material {
    /// Inline text. `place` names its location in the configuration.
    #[must_use]
    pub fn inline(place: PathBuf, text: Arc<[u8]>) -> Self {
        Material {
            place,
            inline: Some(text),
        }
    }

    /// The file's path, or the inline text's location, for messages.
    #[must_use]
    pub fn place(&self) -> &Path {
        &self.place
    }

    /// The file's path, or `None` for inline text.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        self.inline.is_none().then_some(&*self.place)
    }

    /// Reads the current contents. Blocking.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(&self) -> std::io::Result<Vec<u8>> {
        match &self.inline {
            Some(text) => Ok(text.to_vec()),
            None => std::fs::read(&self.place),
        }
    }
}

impl From<PathBuf> for Material {
    fn from(file: PathBuf) -> Self {
        Material {
            place: file,
            inline: None,
        }
    }
}

impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Material").field(&self.place).finish()
    }
}

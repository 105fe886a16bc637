//! Whether a rate rule, a guard, an overload policy or the cache is enforced.

/// Whether a rule acts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// It rejects requests.
    #[default]
    Enforce,
    /// It counts what it would have rejected and changes nothing, so later rules are tried too.
    Observe,
    /// It is ignored.
    Off,
}

impl Mode {
    /// The name in configuration files.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Enforce => "enforce",
            Mode::Observe => "observe",
            Mode::Off => "off",
        }
    }
}

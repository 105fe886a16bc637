//! The reasons for which a request is rejected while it is parsed.

/// Each message follows the name of the part that is wrong, as in "ambiguous path: a dot segment".
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum ParseError {
    #[error("it is too long")]
    MethodTooLong,
    #[error("more than one is given")]
    Repeated,
    #[error("it does not begin with a slash")]
    NoLeadingSlash,
    #[error("it is longer than a host name may be")]
    HostTooLong,
    #[error("it contains user information")]
    UserInfo,
    #[error("the Host header does not match the request target or `:authority`")]
    HostMismatch,
    #[error("a percent sign without two hex digits")]
    InvalidEscape,
    #[error("the URI is too long")]
    UriTooLong,
    #[error("an encoded slash or a byte that is not UTF-8")]
    EncodedSlashOrNonUtf8,
    #[error("a verb in the path and no resource after it")]
    VerbWithoutResource,
    #[error("it escapes the proxied root")]
    EscapesProxiedRoot,
    #[error("an empty segment")]
    EmptySegment,
    #[error("a dot segment")]
    DotSegment,
    #[error("a backslash")]
    Backslash,
    #[error("double percent-encoding")]
    DoubleEncoding,
    #[error("a control character")]
    ControlCharacter,
    #[error("more than 10,000 parameters")]
    TooManyParameters,
    #[error("a bare semicolon; write %3B")]
    BareSemicolon,
    #[error("a boolean that is not ASCII")]
    NonAsciiBoolean,
    #[error("bytes that are not UTF-8")]
    NonUtf8,
}

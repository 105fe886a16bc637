//! Usage errors. clap quotes the argument that it rejects, and that can be a URL with a password.

const HIDDEN: &str = "***";

/// As [`clap::Error::exit`], without the passwords of the command line.
pub fn exit(error: &clap::Error) -> ! {
    let text = error.render().to_string();
    let arguments = std::env::args_os().map(|it| it.to_string_lossy().into_owned());
    let hidden = arguments.fold(text.clone(), |text, it| hide(&text, &it));
    if hidden == text || !error.use_stderr() {
        error.exit();
    }
    super::output::note(hidden.trim_end());
    std::process::exit(error.exit_code())
}

pub(super) fn without_passwords(argument: &str) -> String {
    hide(argument, argument)
}

/// Replaces in `text` what may be a password in `argument`.
fn hide(text: &str, argument: &str) -> String {
    let mut text = text.to_owned();
    // The URL may be invalid, with `/` or `@` in its password, so no URL parser is used.
    for url in argument.split("://").skip(1) {
        let credentials = url.rsplit_once('@').and_then(|it| it.0.split_once(':'));
        if let Some((_, password)) = credentials {
            text = text.replace(&format!(":{password}@"), &format!(":{HIDDEN}@"));
        }
    }
    for rest in argument.split("password=").skip(1) {
        let password = rest.split('&').next().unwrap_or_default();
        if !password.is_empty() {
            text = text.replace(
                &format!("password={password}"),
                &format!("password={HIDDEN}"),
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_hidden_and_nothing_else() {
        for (argument, shown) in [
            (
                "postgres://u:p@ss/w@db:5432/x",
                "postgres://u:***@db:5432/x",
            ),
            (
                "--a=https://u:1@a,https://v:2@b",
                "--a=https://u:***@a,https://v:***@b",
            ),
            (
                "postgres://db/x?password=p&a=b",
                "postgres://db/x?password=***&a=b",
            ),
            ("https://jane@host:1", "https://jane@host:1"),
            ("system:jane@example.com", "system:jane@example.com"),
        ] {
            assert_eq!(without_passwords(argument), shown);
        }
    }
}

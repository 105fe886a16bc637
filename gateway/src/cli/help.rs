//! The list of commands in `sluice help`, grouped by task. clap has only one heading for them.

use std::fmt::Write as _;

const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Set up and run",
        &["init", "check", "run", "traffic", "import", "schema"],
    ),
    ("Roll out", &["enforce", "observe"]),
    (
        "Observe",
        &[
            "status",
            "top",
            "profile",
            "tap",
            "dashboard",
            "report",
            "cache",
            "overload",
        ],
    ),
    (
        "Stop or limit a client",
        &["breaker", "rules", "push", "reload", "explain"],
    ),
    ("Prevent and undo deletions", &["guard", "bin"]),
    ("Replace etcd", &["metastore"]),
    ("Other", &["version", "completion"]),
];

pub(super) fn grouped(command: clap::Command) -> clap::Command {
    let styles = command.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (task, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{task}:{header:#}");
        for subcommand in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            let name = subcommand.get_name();
            let about = subcommand.get_about().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<10}{literal:#}  {about}");
        }
    }
    template += "\n`sluice help COMMAND` shows the options of a command.\n";
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::{Arg, Command, CommandFactory as _};

    use super::*;
    use crate::cli::Cli;

    const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/commands.md");
    const REWRITE: &str = "SLUICE_WRITE_DOCS=1 cargo test --lib command_reference";

    /// Help text as one line of Markdown that also fits a table's cell.
    fn markdown(text: &str) -> String {
        let mut line = String::new();
        let mut is_code = false;
        for character in Vec::from_iter(text.split_whitespace()).join(" ").chars() {
            is_code ^= character == '`';
            if character == '|' || (!is_code && "*<".contains(character)) {
                line.push('\\');
            }
            line.push(character);
        }
        line
    }

    fn sentence(text: impl ToString) -> String {
        format!("{}.", text.to_string().trim_end().trim_end_matches('.'))
    }

    fn meaning(arg: &Arg) -> String {
        let mut parts = Vec::from_iter(arg.get_long_help().or(arg.get_help()).map(sentence));
        if arg.get_action().takes_values() {
            let mut values = arg.get_possible_values();
            values.retain(|value| !value.is_hide_set() && !arg.is_hide_possible_values_set());
            let names = Vec::from_iter(values.iter().map(|value| value.get_name()));
            if !names.is_empty() {
                parts.push(format!("One of `{}`.", names.join("`, `")));
            }
            let defaults = arg.get_default_values().iter();
            let default = Vec::from_iter(defaults.map(|value| value.to_string_lossy())).join(",");
            if !default.is_empty() && !arg.is_hide_default_value_set() {
                parts.push(format!("Default: `{default}`."));
            }
        }
        if let Some(variable) = arg.get_env() {
            parts.push(format!("Variable: `{}`.", variable.display()));
        }
        parts.join(" ")
    }

    fn rows(command: &Command, keep: impl Fn(&Arg) -> bool) -> Vec<String> {
        let is_shown = |arg: &&Arg| !arg.is_hide_set() && arg.get_id() != "help" && keep(arg);
        let row = |arg: &Arg| {
            let short = arg.get_short().map(|short| format!("-{short}, "));
            let name = format!("`{}{arg}`", short.unwrap_or_default());
            format!("| {} | {} |\n", markdown(&name), markdown(&meaning(arg)))
        };
        command.get_arguments().filter(is_shown).map(row).collect()
    }

    fn table(rows: &[String]) -> String {
        format!("\n| Argument | Meaning |\n| --- | --- |\n{}", rows.concat())
    }

    /// The section of a command and its subcommands. The `connection` rows become one link.
    fn section(command: &Command, depth: usize, connection: &[String]) -> String {
        let about = command.get_long_about().or(command.get_about()).unwrap();
        let marks = "#".repeat(depth);
        let name = command.get_bin_name().unwrap();
        let mut text = format!("\n{marks} {name}\n\n{}\n", markdown(&sentence(about)));
        if !command.is_subcommand_required_set() {
            let usage = command.clone().render_usage();
            let _ = writeln!(text, "\n```text\n{usage}\n```");
            let mut own = rows(command, |_| true);
            if connection.iter().all(|row| own.contains(row)) {
                own.retain(|row| !connection.contains(row));
                text += "\nIt takes the [connection options](#connection-options).\n";
            }
            if !own.is_empty() {
                text += &table(&own);
            }
        }
        for subcommand in command.get_subcommands() {
            if !subcommand.is_hide_set() {
                text += &section(subcommand, depth + 1, connection);
            }
        }
        text
    }

    fn reference() -> String {
        let mut cli = Cli::command().disable_help_subcommand(true);
        cli.build();
        let command = |name: &str| cli.find_subcommand(name).unwrap();
        let connection = rows(command("status"), |arg| arg.get_help_heading().is_some());
        let mut text = format!(
            "<!-- Generated from the commands' help. Rewrite it with: {REWRITE} -->\n\n\
             # Command reference\n\n\
             [Command line](cli.md) explains how commands connect, and what they print.\n\n"
        );
        for (task, names) in GROUPS {
            let link = |name| format!("[{name}](#sluice-{name})");
            let links = Vec::from_iter(names.iter().map(link));
            let _ = writeln!(text, "- {task}: {}", links.join(", "));
        }
        let names = GROUPS.map(|(_, names)| names).concat();
        assert_eq!(names.len(), cli.get_subcommands().count(), "see GROUPS");
        for name in names {
            text += &section(command(name), 2, &connection);
        }
        text + "\n## Connection options\n" + &table(&connection)
    }

    #[test]
    fn command_reference_is_current() {
        let expected = reference();
        if std::env::var_os("SLUICE_WRITE_DOCS").is_some() {
            fs::write(PAGE, &expected).unwrap();
        }
        let is_current = fs::read_to_string(PAGE).unwrap() == expected;
        assert!(is_current, "docs/commands.md is outdated; run: {REWRITE}");
    }

    #[test]
    fn help_text_does_not_become_markup() {
        assert_eq!(markdown("a|*\n<b> `*|<`"), r"a\|\* \<b> `*\|<`");
    }
}

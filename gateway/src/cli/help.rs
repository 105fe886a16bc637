//! The list of commands in `sluice help`, grouped by task. clap has only one heading for them.

use std::fmt::Write as _;

const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Set up and run",
        &["init", "check", "run", "traffic", "import", "schema"],
    ),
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
    let (header, literal) = (styles.get_header(), styles.get_literal());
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

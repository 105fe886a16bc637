//! Every YAML example in the README and the manual is accepted by the loader.

#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

use std::fs;
use std::path::Path;

use serde_json::Value;
use sluice_config::{lint_rules, load_process};

/// API groups that Sluice reads. Documents of other groups are meant for kubectl.
const GROUPS: [&str; 2] = ["sluice.io/", "proxy.kubegateway.io/"];

/// The first line of an example that shows only the keys to add to the configuration file.
const FRAGMENT: &str = "# In sluice.yaml\n";

/// The file to which a reader adds them.
const SITE: &str = "\
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen:
  address: ':8443'
  tls: {certFile: tls/server.crt, keyFile: tls/server.key}
admin:
  address: 127.0.0.1:9443
  tls: {certFile: tls/admin-server.crt, keyFile: tls/admin-server.key, clientCAFile: tls/admin-ca.crt}
  allowedGroups: [sluice-admins]
rulesDir: rules
stateDir: state
audit: {path: state/audit.log}
";

/// The YAML blocks of a page, each with the number of its opening line.
fn examples(page: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut lines = (1..).zip(page.lines());
    while let Some((number, line)) =
        lines.find(|(_, line)| matches!(line.trim(), "```yaml" | "```yml"))
    {
        let indent = line.len() - line.trim_start().len();
        let block = lines.by_ref().take_while(|(_, line)| line.trim() != "```");
        let block: Vec<&str> = block
            .map(|(_, line)| line.get(indent..).unwrap_or_default())
            .collect();
        found.push((number, block.join("\n") + "\n"));
    }
    found
}

/// The values of all keys that end in `suffix`, in block or flow style.
fn values<'a>(document: &'a str, suffix: &str) -> Vec<&'a str> {
    let words = document.split(|c: char| c.is_whitespace() || ",{}\"'".contains(c));
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let pairs = words.iter().zip(words.iter().skip(1));
    pairs
        .filter(|(key, _)| key.ends_with(suffix))
        .map(|(_, value)| *value)
        .collect()
}

/// A document without an `apiVersion` goes to the loader, which rejects it.
fn is_foreign(document: &str) -> bool {
    let version = values(document, "apiVersion:").first().copied();
    version.is_some_and(|version| !GROUPS.iter().any(|group| version.starts_with(group)))
}

/// Writes `document` to `path`, and creates the files that it names inside `root`.
fn install(document: &str, path: &Path, root: &Path) {
    let text = document.replace("File: /", &format!("File: {}/", root.display()));
    for name in values(&text, "File:") {
        let file = path.parent().unwrap().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    fs::write(path, text).unwrap();
}

/// Adds the keys of `fragment` at every depth. Its lists and scalars replace those of `base`.
fn merge(base: &mut Value, fragment: Value) {
    match (base, fragment) {
        (Value::Object(base), Value::Object(fragment)) => {
            for (key, value) in fragment {
                merge(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (base, fragment) => *base = fragment,
    }
}

fn load_fragment(fragment: &str, root: &Path) -> Result<(), String> {
    let path = root.join("sluice.yaml");
    let mut merged = Value::Null;
    for part in [SITE, fragment] {
        install(part, &path, root);
        let text = fs::read_to_string(&path).unwrap();
        let keys = serde_saphyr::from_str(&text).map_err(|error| error.to_string())?;
        merge(&mut merged, keys);
    }
    fs::write(&path, format!("{merged:#}")).unwrap();
    load_process(&path).map_err(|errors| errors.render())?;
    Ok(())
}

/// Loads one example, and returns how many of its documents are Sluice's.
fn load(example: &str) -> Result<usize, String> {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let rules = dir.path().join("rules");
    fs::create_dir(&rules).unwrap();
    let documents: Vec<&str> = example
        .split("\n---\n")
        .filter(|it| !is_foreign(it))
        .collect();
    for (n, document) in documents.iter().enumerate() {
        if document.starts_with(FRAGMENT) {
            load_fragment(document, root)?;
        } else if values(document, "kind:").first() == Some(&"GatewayConfig") {
            let path = root.join("gateway.yaml");
            install(document, &path, root);
            load_process(&path).map_err(|errors| errors.render())?;
        } else {
            install(document, &rules.join(format!("{n}.yaml")), root);
        }
    }
    lint_rules(&rules).map_err(|errors| errors.render())?;
    Ok(documents.len())
}

#[test]
fn every_yaml_example_loads() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let pages = fs::read_dir(root.join("docs"))
        .unwrap()
        .map(|it| it.unwrap().path());
    let pages = pages.filter(|path| path.extension().is_some_and(|it| it == "md"));
    let mut loaded = 0;
    let mut errors = Vec::new();
    for page in pages.chain([root.join("README.md")]) {
        for (line, example) in examples(&fs::read_to_string(&page).unwrap()) {
            match load(&example) {
                Ok(documents) => loaded += documents,
                Err(error) => errors.push(format!("{}:{line}:\n{error}", page.display())),
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(loaded >= 15, "only {loaded} documents were found");
}

#[test]
fn the_rules_of_all_pages_load_together_in_either_order() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let entries = fs::read_dir(root.join("docs")).unwrap();
    let mut pages: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.sort();
    pages.push(root.join("README.md"));
    let mut objects = std::collections::BTreeMap::new();
    for page in pages {
        for (_, example) in examples(&fs::read_to_string(page).unwrap()) {
            let is_object = |text: &&str| !is_foreign(text) && !text.starts_with(FRAGMENT);
            for document in example.split("\n---\n").filter(is_object) {
                let first = |key| values(document, key).first().map(|text| (*text).to_owned());
                // Pages that show the same object describe edits of one file.
                objects.insert((first("kind:"), first("name:")), document.to_owned());
            }
        }
    }
    objects.retain(|(kind, _), _| kind.as_deref() != Some("GatewayConfig"));
    for step in [1, -1] {
        let dir = tempfile::tempdir().unwrap();
        let rules = dir.path().join("rules");
        fs::create_dir(&rules).unwrap();
        for (number, document) in (0..).zip(objects.values()) {
            let file = rules.join(format!("{}.yaml", 500 + number * step));
            install(document, &file, dir.path());
        }
        let loaded = lint_rules(&rules).unwrap_or_else(|errors| panic!("{}", errors.render()));
        assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
        assert!(loaded.clusters.len() >= 2 && loaded.rates.len() >= 6);
    }
}

#[test]
fn a_fragment_is_merged_into_a_complete_file() {
    let add = |keys: &str| load(&format!("{FRAGMENT}{keys}\n"));
    assert_eq!(add("listen: {proxyProtocolFrom: [10.0.0.1]}"), Ok(1));
    assert!(add("listen: {port2: 1}").unwrap_err().contains("port2"));
    assert!(add("listen: {address: nowhere}").is_err());
}

#[test]
fn unmarked_fragments_and_unknown_keys_fail_and_only_foreign_groups_are_skipped() {
    assert!(load("rulesDir: rules\n").is_err());
    let unknown = load("apiVersion: sluice.io/v1alpha1\nkind: GatewayConfig\nlisten2: {}\n");
    assert!(unknown.unwrap_err().contains("listen2"));
    assert_eq!(load("apiVersion: v1\nkind: Secret\n"), Ok(0));
}

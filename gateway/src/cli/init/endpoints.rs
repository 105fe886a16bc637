//! Adds an apiserver to `spec.endpoints` in the text of a rule file, or removes one.
//!
//! It edits the text, so that comments stay, and parses the result to see that nothing else changed.

use std::ops::Range;

use serde_json::{Value, json};
use sluice_config::EndpointUrl;

use crate::direct_api::text;

/// `None` if the file is written in a way that these edits do not fit.
pub(super) fn with(file: &str, cluster: &str, url: &EndpointUrl) -> Option<String> {
    let mut expected = parse(file)?;
    let list = endpoints(&mut expected, cluster)?;
    let last = text(list.last()?, "/url").to_owned();
    let url = json!(url.to_string());
    list.push(json!({"url": url}));
    let newline = if file.contains("\r\n") { "\r\n" } else { "\n" };
    let insert = |at: usize, added: String| {
        let (before, after) = file.split_at_checked(at)?;
        Some(format!("{before}{added}{after}"))
    };
    let candidates = file.match_indices(&last).flat_map(|(at, _)| {
        let block = block_item(file, at).and_then(|item| {
            let lines = file.get(item.clone())?;
            let end = if lines.ends_with('\n') { "" } else { newline };
            let indent = " ".repeat(indent_of(lines));
            insert(item.end, format!("{end}{indent}- url: {url}{newline}"))
        });
        let flow =
            flow_item(file, at).and_then(|item| insert(item.end, format!(", {{url: {url}}}")));
        [block, flow]
    });
    choose(candidates.flatten(), &expected)
}

/// As [`with`]. It is also `None` if another setting names the apiserver, such as a subset.
pub(super) fn without(file: &str, cluster: &str, url: &EndpointUrl) -> Option<String> {
    let mut expected = parse(file)?;
    let list = endpoints(&mut expected, cluster)?;
    let is_wanted = |entry: &Value| {
        let parsed = text(entry, "/url").parse::<EndpointUrl>();
        parsed.is_ok_and(|parsed| parsed == *url)
    };
    let index = list.iter().position(is_wanted)?;
    let written = text(&list.remove(index), "/url").to_owned();
    if json!(expected)
        .to_string()
        .contains(&json!(written).to_string())
    {
        return None;
    }
    let around = |item: Range<usize>| file.get(..item.start).zip(file.get(item.end..));
    let candidates = file.match_indices(&written).flat_map(|(at, _)| {
        let block = block_item(file, at).and_then(around);
        let flow = flow_item(file, at).and_then(around).map(|(before, after)| {
            match after.trim_start().strip_prefix(',') {
                Some(after) => (before, after.trim_start_matches(' ')),
                None => (before.trim_end_matches([' ', ',']), after),
            }
        });
        [block, flow].map(|parts| parts.map(|(before, after)| format!("{before}{after}")))
    });
    choose(candidates.flatten(), &expected)
}

fn parse(file: &str) -> Option<Vec<Value>> {
    serde_saphyr::from_multiple(file).ok()
}

fn choose(mut candidates: impl Iterator<Item = String>, expected: &[Value]) -> Option<String> {
    candidates.find(|edited| parse(edited).is_some_and(|read| read == expected))
}

fn endpoints<'a>(documents: &'a mut [Value], cluster: &str) -> Option<&'a mut Vec<Value>> {
    let object = documents.iter_mut().find(|object| {
        text(object, "/kind") == "UpstreamCluster" && text(object, "/metadata/name") == cluster
    })?;
    object.pointer_mut("/spec/endpoints")?.as_array_mut()
}

fn indent_of(line: &str) -> usize {
    line.len() - line.trim_start_matches(' ').len()
}

/// The lines of the list item around the byte `at`: the one with its dash, and the deeper ones after it.
fn block_item(file: &str, at: usize) -> Option<Range<usize>> {
    let starts = file.get(..at)?.rmatch_indices('\n').map(|(end, _)| end + 1);
    let mut rests = starts.filter_map(|start| Some((start, file.get(start..)?)));
    let (start, rest) = rests.find(|(_, rest)| rest.trim_start_matches(' ').starts_with("- "))?;
    let mut lines = rest.split_inclusive('\n');
    let first = lines.next()?;
    let deeper = lines.take_while(|line| indent_of(line) > indent_of(first));
    Some(start..start + first.len() + deeper.map(str::len).sum::<usize>())
}

/// The braces around the byte `at`.
fn flow_item(file: &str, at: usize) -> Option<Range<usize>> {
    let (before, after) = file.split_at_checked(at)?;
    Some(before.rfind('{')?..at + after.find('}')? + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str =
        "# Mine: https://a:1\nkind: UpstreamCluster\nmetadata: {name: prod}\nspec:\n";

    #[test]
    fn each_style_of_list_keeps_its_comments() {
        for (old, new) in [
            (
                "  endpoints:\n  - url: \"https://a:1\"    # old\n  - url: https://b:1\n    weight: 2    # big\n  default: true\n",
                "  endpoints:\n  - url: https://b:1\n    weight: 2    # big\n  - url: \"https://c:1\"\n  default: true\n",
            ),
            (
                "  endpoints:\n    - zone: x\n      url: https://a:1/\n    - {url: 'https://b:1'}",
                "  endpoints:\n    - {url: 'https://b:1'}\n    - url: \"https://c:1\"\n",
            ),
            (
                "  endpoints: [{url: 'https://a:1'}, {url: 'https://b:1'}]    # both\n",
                "  endpoints: [{url: 'https://b:1'}, {url: \"https://c:1\"}]    # both\n",
            ),
        ] {
            for newline in ["\n", "\r\n"] {
                let file = |list: &str| format!("{HEAD}{list}").replace('\n', newline);
                let grown = with(&file(old), "prod", &"https://c:1".parse().unwrap()).unwrap();
                let edited = without(&grown, "prod", &"https://a:1".parse().unwrap());
                assert_eq!(edited.unwrap(), file(new));
            }
        }
    }

    #[test]
    fn an_apiserver_that_a_subset_names_is_left_to_the_operator() {
        let file = format!(
            "{HEAD}  endpoints: [{{url: 'https://a:1'}}, {{url: 'https://b:1'}}]\n  subsets: [{{endpoints: ['https://a:1']}}]\n"
        );
        assert_eq!(
            without(&file, "prod", &"https://a:1".parse().unwrap()),
            None
        );
        assert!(without(&file, "prod", &"https://b:1".parse().unwrap()).is_some());
    }
}

//! Names the buckets of limits, for rejections and the audit log.
//!
//! A name is the ID of a rule or its `share`, and then the values of the limit's `key`:
//! `limits/all`, or `limits/lists,user=alice,sourceAddress=10.0.0.7`. The second counter of
//! heartbeats ends with `,essential`. Limits of one rule that have equal keys have one name, because
//! the same clients share them. Values are percent-encoded, so a name has no space, quote or `*`.
//! They all come from the request itself, so a name tells its caller nothing about others.
//!
//! The `bucket` of an audit event is a list of names, separated by spaces. A request that a limit
//! rejected has only that limit's name. Any other has the name of every bucket that it drew from,
//! under all its rules. A search for a name must therefore compare it with each word of the list.
//!
//! Names are only for people. Counters are found by the bytes of a `Key`, on which replicas agree.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::{DOMAIN_BYTES_MAX, LABEL_BYTES_MAX, Rule, RuleInput, cut};
use crate::rules::spec::KeyField;

/// A list takes no further name once it has this length, which some thirty ordinary names reach.
/// Any number of rules can match, and the list waits in the audit log's queue.
const LIST_BYTES_MAX: usize = 2048;

/// Enough for two names with a service account, so that most lists are allocated once.
const USUAL_BYTES: usize = 192;

/// Everything but the characters of usual names, which a shell leaves alone too.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'/')
    .remove(b':')
    .remove(b'@')
    .remove(b'_');

impl Rule {
    /// The name of the request's bucket under a limit whose sorted key is `fields`.
    pub(super) fn bucket_name(&self, fields: &[KeyField], input: &RuleInput<'_>) -> String {
        let mut name = String::with_capacity(USUAL_BYTES);
        self.write_bucket_name(&mut name, fields, input);
        name
    }

    /// Adds the names of the buckets that the request draws from under this rule to `list`.
    pub(super) fn list_buckets(&self, list: &mut String, input: &RuleInput<'_>) {
        // The second verb of a request needs only a permit.
        if input.takes_token {
            for volume in self.volumes_for(input) {
                self.list_bucket(list, &volume.spec.key, input);
            }
            if let Some(rate) = &self.rate {
                self.list_bucket(list, &rate.spec.key, input);
            }
        }
        if let Some(limit) = self.concurrency_for(input) {
            self.list_bucket(list, &limit.spec.key, input);
        }
    }

    fn list_bucket(&self, list: &mut String, fields: &[KeyField], input: &RuleInput<'_>) {
        let end = list.len();
        if end >= LIST_BYTES_MAX {
            return;
        }
        if end == 0 {
            list.reserve(USUAL_BYTES);
            return self.write_bucket_name(list, fields, input);
        }
        list.push(' ');
        self.write_bucket_name(list, fields, input);
        let (earlier, name) = list.split_at(end + 1);
        if earlier.split(' ').any(|listed| listed == name) {
            list.truncate(end);
        }
    }

    fn write_bucket_name(&self, out: &mut String, fields: &[KeyField], input: &RuleInput<'_>) {
        let subject = &input.subject;
        let mut write = |label: &str, value: &str, bytes_max: usize| {
            out.push_str(label);
            out.extend(percent_encode(cut(value, bytes_max), ESCAPED));
        };
        write("", &self.counts.id, usize::MAX);
        for field in fields {
            match field {
                KeyField::User => write(",user=", &subject.user.name, DOMAIN_BYTES_MAX),
                KeyField::Verb => write(",verb=", input.verb, LABEL_BYTES_MAX),
                KeyField::Resource => {
                    write(",resource=", subject.resource, LABEL_BYTES_MAX);
                    if !subject.group.is_empty() {
                        write(".", subject.group, DOMAIN_BYTES_MAX);
                    }
                    if !subject.subresource.is_empty() {
                        write("/", subject.subresource, LABEL_BYTES_MAX);
                    }
                }
                KeyField::Namespace => write(",namespace=", subject.namespace, LABEL_BYTES_MAX),
                KeyField::SourceAddress => {
                    let address = subject.source.map(|it| it.to_canonical().to_string());
                    write(",sourceAddress=", &address.unwrap_or_default(), usize::MAX);
                }
                KeyField::UserAgent => write(",userAgent=", subject.user_agent, DOMAIN_BYTES_MAX),
            }
        }
        if input.is_essential {
            out.push_str(",essential");
        }
    }
}

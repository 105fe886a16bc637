//! Generates inputs by mutating the corpus, and minimizes failing inputs.
//!
//! Text is split at the separators of its syntax and mutated token by token, so that most results
//! get past the parser's first checks.

use fastrand::Rng;

/// What the inputs of a target look like.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InputFormat {
    /// The bytes that separate tokens. If empty, only single bytes are mutated.
    pub(crate) separators: &'static [u8],
    /// Tokens to insert.
    pub(crate) words: &'static [&'static str],
    /// Longer inputs are truncated.
    pub(crate) max_bytes: usize,
}

impl InputFormat {
    /// The format of a program for [`crate::choices::Choices`].
    pub(crate) const fn program(max_bytes: usize) -> Self {
        InputFormat {
            separators: b"",
            words: &[],
            max_bytes,
        }
    }
}

/// Bytes that often trip up parsers.
const SPECIAL_BYTES: &[u8] =
    b"\0\x01\t\n\r \"#%&'(),./:;<=>?[\\]{|}~\x7f\x80\xbf\xc0\xe2\xed\xfe\xff";

/// The generator for input number `input` of a seed. It does not depend on the earlier inputs.
pub(crate) fn rng_for(seed: u64, input: u64) -> Rng {
    Rng::with_seed(Rng::with_seed(seed).u64(..) ^ input).fork()
}

/// Generates an input.
pub(crate) fn next(rng: &mut Rng, format: InputFormat, corpus: &[Vec<u8>]) -> Vec<u8> {
    // Any bytes are a valid program, but random text rarely parses, so text mostly starts from the
    // corpus.
    let is_fresh = match format.words {
        [] => rng.u8(..4) != 0,
        _ => rng.u8(..16) == 0,
    };
    let mut input = if corpus.is_empty() || is_fresh {
        fresh(rng, format)
    } else {
        rng.choice(corpus).unwrap().clone()
    };
    // Usually a single mutation, so that the input still reaches the parser's later stages.
    let more = if rng.bool() { rng.usize(..5) } else { 0 };
    for _ in 0..=more {
        if format.separators.is_empty() || rng.u8(..4) == 0 {
            mutate_bytes(rng, &mut input);
        } else {
            mutate_tokens(rng, format, corpus, &mut input);
        }
    }
    input.truncate(format.max_bytes);
    input
}

fn fresh(rng: &mut Rng, format: InputFormat) -> Vec<u8> {
    if format.words.is_empty() {
        let length = rng.usize(..format.max_bytes.min(256));
        return (0..length).map(|_| rng.u8(..)).collect();
    }
    let mut input = Vec::new();
    for _ in 0..rng.usize(..12) {
        input.extend_from_slice(rng.choice(format.words).unwrap().as_bytes());
        if !format.separators.is_empty() && rng.u8(..4) != 0 {
            input.push(*rng.choice(format.separators).unwrap());
        }
    }
    input
}

fn mutate_bytes(rng: &mut Rng, input: &mut Vec<u8>) {
    let at = rng.usize(..=input.len());
    let until = (at + 1 + rng.usize(..8)).min(input.len());
    match rng.usize(..6) {
        0 => {
            if let Some(byte) = input.get_mut(at) {
                *byte ^= 1 << rng.usize(..8);
            }
        }
        1 => input.insert(at, *rng.choice(SPECIAL_BYTES).unwrap()),
        2 => input.insert(at, rng.u8(..)),
        3 if at < until => drop(input.drain(at..until)),
        4 if at < until => {
            let copy = input[at..until].to_vec();
            let to = rng.usize(..=input.len());
            input.splice(to..to, copy);
        }
        _ => {
            if let Some(byte) = input.get_mut(at) {
                *byte = rng.u8(..);
            }
        }
    }
}

fn mutate_tokens(rng: &mut Rng, format: InputFormat, corpus: &[Vec<u8>], input: &mut Vec<u8>) {
    let mut tokens = tokens(input, format.separators);
    let at = rng.usize(..=tokens.len());
    let word = || format.words.iter().map(|word| word.as_bytes().to_vec());
    let words: Vec<Vec<u8>> = word().collect();
    match rng.usize(..7) {
        0 if at < tokens.len() => drop(tokens.remove(at)),
        1 if at < tokens.len() => {
            let times = 1 + rng.usize(..3);
            let copy = tokens[at].clone();
            tokens.splice(at..at, std::iter::repeat_n(copy, times));
        }
        2 if at < tokens.len() => {
            let other = rng.usize(..tokens.len());
            tokens.swap(at, other);
        }
        3 if at < tokens.len() && !words.is_empty() => {
            tokens[at].clone_from(rng.choice(&words).unwrap())
        }
        4 if !format.separators.is_empty() => {
            tokens.insert(at, vec![*rng.choice(format.separators).unwrap()])
        }
        5 if !corpus.is_empty() => {
            let other = rng.choice(corpus).unwrap().clone();
            let tail = self::tokens(&other, format.separators);
            let from = rng.usize(..=tail.len());
            tokens.truncate(at);
            tokens.extend_from_slice(&tail[from..]);
        }
        _ if !words.is_empty() => tokens.insert(at, rng.choice(&words).unwrap().clone()),
        _ => {}
    }
    *input = tokens.concat();
}

/// Splits an input into tokens and separators.
fn tokens(input: &[u8], separators: &[u8]) -> Vec<Vec<u8>> {
    let mut tokens: Vec<Vec<u8>> = Vec::new();
    let mut is_in_token = false;
    for byte in input {
        let is_separator = separators.contains(byte);
        match tokens.last_mut() {
            Some(last) if is_in_token && !is_separator => last.push(*byte),
            _ => tokens.push(vec![*byte]),
        }
        is_in_token = !is_separator;
    }
    tokens
}

/// Removes as much as possible from an input while it still fails.
pub(crate) fn shrink(input: &[u8], mut fails: impl FnMut(&[u8]) -> bool) -> Vec<u8> {
    /// Enough for an input of a few hundred bytes. A longer one may stay partly minimized.
    const MAX_ATTEMPTS: usize = 2000;
    let mut minimal = input.to_vec();
    let mut attempts = 0;
    let mut size = minimal.len().div_ceil(2);
    while size > 0 {
        let mut at = 0;
        while at < minimal.len() && attempts < MAX_ATTEMPTS {
            let mut candidate = minimal.clone();
            candidate.drain(at..(at + size).min(minimal.len()));
            attempts += 1;
            if fails(&candidate) {
                minimal = candidate;
            } else {
                at += size;
            }
        }
        size /= 2;
    }
    minimal
}

#[test]
fn shrinking_keeps_only_the_bytes_that_fail() {
    let minimal = shrink(b"some a, some b and the rest of it", |input| {
        input.contains(&b'b') && input.contains(&b',')
    });
    assert_eq!(minimal, b",b");
}

#[test]
fn seed_determines_all_inputs() {
    let format = InputFormat {
        separators: b"/",
        words: &["api", "v1"],
        max_bytes: 100,
    };
    let corpus = vec![b"/api/v1/pods".to_vec(), b"/".to_vec()];
    let all = |seed| -> Vec<Vec<u8>> {
        (0..100)
            .map(|n| next(&mut rng_for(seed, n), format, &corpus))
            .collect()
    };
    assert_eq!(all(1), all(1));
    assert_ne!(all(1), all(2));
}

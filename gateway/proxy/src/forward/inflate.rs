//! Decompresses a streaming list, so that the gateway sees where its events end.
//!
//! An apiserver ends a gzip member with each flush, so an idle watch holds no decompressor.

use bytes::{Buf as _, Bytes};
use flate2::{Decompress, DecompressError, FlushDecompress, Status};

/// The most output of one step, however well the input was compressed.
const STEP_BYTES: usize = 128 * 1024;

#[derive(Default)]
pub(super) struct Inflater {
    input: Bytes,
    member: Option<Decompress>,
}

impl Inflater {
    /// Adds a chunk, once [`Inflater::pop`] has returned `None`.
    pub(super) fn push(&mut self, chunk: Bytes) {
        self.input = chunk;
    }

    /// The next plain bytes; `None` if it needs more input.
    pub(super) fn pop(&mut self) -> Result<Option<Bytes>, DecompressError> {
        let mut out = Vec::new();
        while out.len() < STEP_BYTES && (self.member.is_some() || !self.input.is_empty()) {
            let growth = out.len().max(STEP_BYTES / 16);
            out.reserve_exact(growth.min(STEP_BYTES - out.len()));
            let member = self.member.get_or_insert_with(|| Decompress::new_gzip(15));
            let before = member.total_in();
            let status = member.decompress_vec(&self.input, &mut out, FlushDecompress::None)?;
            let consumed = usize::try_from(member.total_in() - before);
            self.input.advance(consumed.unwrap_or(self.input.len()));
            if status == Status::StreamEnd {
                self.member = None;
            } else if out.len() < out.capacity() {
                break;
            }
        }
        if self.input.is_empty() {
            // Even an empty slice would keep the connection's read buffer alive.
            self.input = Bytes::new();
        }
        Ok((!out.is_empty()).then(|| Bytes::copy_from_slice(&out)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gzip::Member;

    #[test]
    fn members_are_read_across_any_cut_in_bounded_steps_and_leave_no_state() {
        let parts = [
            b"first".to_vec(),
            vec![b'x'; 3 * STEP_BYTES],
            vec![],
            b"last".to_vec(),
        ];
        let mut stream = Vec::new();
        for part in &parts {
            Member::default().finish(&mut stream, part);
        }
        for size in [1, 7, 100, stream.len()] {
            let mut inflater = Inflater::default();
            let mut plain = Vec::new();
            for chunk in stream.chunks(size) {
                inflater.push(Bytes::copy_from_slice(chunk));
                while let Some(step) = inflater.pop().unwrap() {
                    assert!(step.len() <= STEP_BYTES);
                    plain.extend_from_slice(&step);
                }
            }
            assert!(plain == parts.concat(), "chunks of {size}");
            assert!(inflater.member.is_none());
        }
    }
}

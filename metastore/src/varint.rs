//! Varints and length-delimited fields, as protobuf and the stored formats write them.

use bytes::BufMut;

/// A cursor over encoded bytes; every read is checked.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Reader { bytes, at: 0 }
    }

    /// How many bytes have been read.
    pub(crate) fn position(&self) -> usize {
        self.at
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.at >= self.bytes.len()
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    pub(crate) fn varint(&mut self) -> Option<u64> {
        let mut number = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    pub(crate) fn number(&mut self) -> Option<usize> {
        usize::try_from(self.varint()?).ok()
    }

    /// Consumes the next byte if it equals `byte`.
    pub(crate) fn takes(&mut self, byte: u8) -> bool {
        let is_next = self.bytes.get(self.at) == Some(&byte);
        self.at += usize::from(is_next);
        is_next
    }

    /// Reads a length-delimited field, and returns its contents.
    pub(crate) fn slice(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?;
        let end = self.at.checked_add(length)?;
        let contents = self.bytes.get(self.at..end)?;
        self.at = end;
        Some(contents)
    }
}

/// Appends a varint, least significant seven bits first.
pub(crate) fn put_varint(out: &mut impl BufMut, mut number: u64) {
    loop {
        // The mask makes this conversion infallible.
        let low = u8::try_from(number & 0x7f).unwrap_or(0);
        number >>= 7;
        if number == 0 {
            out.put_u8(low);
            return;
        }
        out.put_u8(low | 0x80);
    }
}

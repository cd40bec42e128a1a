//! Decodes the LZ4 block format, which is the largest cost of a read that misses the block cache.
//!
//! ```text
//! sequence:
//!   token     u8    high 4 bits: number of literals; low 4 bits: length of the match, less 4
//!   more            if the number is 15: bytes that are added to it, up to the first below 255
//!   literals        bytes that are copied to the output
//!   distance  u16   the match begins this many bytes before the end of the output; at least 1
//!   more            if the length is 15: as above
//! ```
//! The last sequence ends after its literals.
//!
//! Most sequences are a few bytes long. They are copied as whole arrays, which compile to a few
//! instructions in every build; later sequences overwrite the surplus. The safe decoder of
//! `lz4_flex` copies slices, and is up to three times slower unless the build inlines these calls.

/// Value of one half of a token after which the length continues.
const LONG: usize = 15;
/// Length of the shortest match.
const MATCH_BYTES_MIN: usize = 4;
/// Bytes of input that hold any short sequence after its token. All are copied for its literals.
const WINDOW_BYTES: usize = LONG - 1 + size_of::<u16>();
/// Bytes that are copied for the match of a short sequence.
const MATCH_COPIED: usize = LONG - 1 + MATCH_BYTES_MIN;
/// Bytes of output that these two copies may change.
const OVERWRITTEN_BYTES: usize = LONG - 1 + MATCH_COPIED;

/// Decodes a block into its output, as far as that is needed.
pub(super) struct Decompressor<'a> {
    /// The sequences that are left; `None` after the last one.
    input: Option<&'a [u8]>,
    output: &'a mut [u8],
    /// Bytes of the output that are final.
    done: usize,
}

impl<'a> Decompressor<'a> {
    pub(super) fn new(input: &'a [u8], output: &'a mut [u8]) -> Self {
        Self { input: Some(input), output, done: 0 }
    }

    /// Decodes the rest. Returns `None` unless the input is valid and fills the output exactly.
    pub(super) fn finish(mut self) -> Option<&'a [u8]> {
        self.up_to(usize::MAX)?;
        Some(self.output)
    }

    /// Returns the whole output, of which at least the first `wanted` bytes are decoded. Returns
    /// `None` if the input for them is invalid.
    pub(super) fn up_to(&mut self, wanted: usize) -> Option<&[u8]> {
        let (output, mut done) = (&mut *self.output, self.done);
        let short_end = output.len().min(wanted.saturating_add(OVERWRITTEN_BYTES));
        while let Some(input) = self.input.filter(|_| done < wanted) {
            let input = short_sequences(input, output.get_mut(..short_end)?, &mut done)?;
            let (token, rest) = input.split_first()?;
            let (literals, matched) = (usize::from(token >> 4), usize::from(token & 15));
            let (literals, rest) = length(literals, rest)?;
            let (bytes, rest) = rest.split_at_checked(literals)?;
            output.get_mut(done..)?.get_mut(..literals)?.copy_from_slice(bytes);
            done += literals;
            if rest.is_empty() {
                self.input = (done == output.len()).then_some(None)?;
                break;
            }
            let (distance, rest) = rest.split_first_chunk()?;
            let (matched, rest) = length(matched, rest)?;
            let end = done.checked_add(matched)?.checked_add(MATCH_BYTES_MIN)?;
            copy_match(output.get_mut(..end)?, done, usize::from(u16::from_le_bytes(*distance)))?;
            (self.input, done) = (Some(rest), end);
        }
        self.done = done;
        Some(output)
    }
}

/// Appends sequences at `done` up to the first one that is long or near an end, or whose match
/// overlaps itself. Returns the input from that one on; `None` if a distance is too long.
#[inline(always)]
fn short_sequences<'a>(
    mut input: &'a [u8],
    output: &mut [u8],
    done: &mut usize,
) -> Option<&'a [u8]> {
    while let Some([token, window @ ..]) = input.first_chunk::<{ 1 + WINDOW_BYTES }>() {
        let (literals, matched) = (usize::from(token >> 4), usize::from(token & 15));
        if literals >= LONG
            || matched >= LONG
            || done.wrapping_add(OVERWRITTEN_BYTES) > output.len()
        {
            break;
        }
        let distance = usize::from(u16::from_le_bytes(*window.get(literals..)?.first_chunk()?));
        let (start, matched) = (done.wrapping_add(literals), matched + MATCH_BYTES_MIN);
        if distance < matched {
            break;
        }
        *output.get_mut(*done..)?.first_chunk_mut()? = *window;
        let source: [u8; MATCH_COPIED] =
            *output.get(start.wrapping_sub(distance)..)?.first_chunk()?;
        *output.get_mut(start..)?.first_chunk_mut()? = source;
        *done = start.wrapping_add(matched);
        input = input.get(1 + literals + 2..)?;
    }
    Some(input)
}

/// Returns the length that begins with one half of a token, and the input after it.
#[inline(always)]
fn length(half: usize, mut input: &[u8]) -> Option<(usize, &[u8])> {
    let (mut length, mut continues) = (half, half == LONG);
    while continues {
        let (byte, rest) = input.split_first()?;
        length = length.checked_add(usize::from(*byte))?;
        (input, continues) = (rest, *byte == u8::MAX);
    }
    Some((length, input))
}

/// Fills `output` from `done` on with the bytes that begin `distance` earlier. If they overlap
/// their copy, they repeat, and each round copies twice as much.
#[inline(always)]
fn copy_match(output: &mut [u8], mut done: usize, distance: usize) -> Option<()> {
    let start = done.checked_sub(distance).filter(|_| distance > 0)?;
    while done < output.len() {
        let (before, after) = output.split_at_mut_checked(done)?;
        let bytes = after.len().min(done - start);
        after.get_mut(..bytes)?.copy_from_slice(before.get(start..start + bytes)?);
        done += bytes;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    /// Returns about `bytes` bytes of literals and matches, each at most `run_max` long.
    fn content(bytes: usize, run_max: usize) -> Vec<u8> {
        let mut state = (bytes * 1_000 + run_max) as u64;
        let mut below = |bound: usize| {
            state = xxh3_64(&state.to_le_bytes());
            state as usize % bound
        };
        let mut content = Vec::new();
        while content.len() < bytes {
            for _ in 0..=below(run_max) {
                content.push(below(256) as u8);
            }
            let distance_max = if below(2) == 0 { 20 } else { content.len() };
            let distance = 1 + below(distance_max.min(content.len()));
            for _ in 0..below(run_max) {
                content.push(content[content.len() - distance]);
            }
        }
        content
    }

    fn decoded(input: &[u8], bytes: usize) -> Option<Vec<u8>> {
        let mut output = vec![0xee; bytes];
        Decompressor::new(input, &mut output).finish().map(<[u8]>::to_vec)
    }

    #[test]
    fn decoding_stops_soon_after_the_wanted_bytes_and_can_continue() {
        for (run_max, step) in [(8, 1), (8, 97), (24, 33), (600, 250)] {
            let content = content(8 << 10, run_max);
            let packed = lz4_flex::block::compress(&content);
            let mut output = vec![0xee; content.len()];
            let mut decompressor = Decompressor::new(&packed, &mut output);
            for wanted in (0..content.len()).step_by(step) {
                assert_eq!(decompressor.up_to(wanted).unwrap()[..wanted], content[..wanted]);
                assert!(decompressor.done < wanted + content.len() / 4, "{run_max}, {wanted}");
            }
            assert_eq!(decompressor.finish(), Some(&content[..]));
        }
    }

    #[test]
    fn compressed_content_is_restored_only_at_its_own_length() {
        for bytes in (0..200).chain([8 << 10, 100_000]) {
            for run_max in [8, 24, 600] {
                let content = content(bytes, run_max);
                let packed = lz4_flex::block::compress(&content);
                assert_eq!(decoded(&packed, content.len() + 1), None);
                assert!(content.is_empty() || decoded(&packed, content.len() - 1).is_none());
                assert_eq!(decoded(&packed, content.len()), Some(content));
            }
        }
    }

    #[test]
    fn damaged_input_is_judged_as_by_another_decoder() {
        let content = content(300, 24);
        let packed = lz4_flex::block::compress(&content);
        for at in 0..packed.len() {
            assert_eq!(decoded(&packed[..at], content.len()), None);
            for byte in [0, 1, 0x0f, 0x44, 0xf0, 0xff] {
                let mut damaged = packed.clone();
                damaged[at] = byte;
                let expected = lz4_flex::block::decompress(&damaged, content.len()).ok();
                let expected = expected.filter(|bytes| bytes.len() == content.len());
                assert_eq!(decoded(&damaged, content.len()), expected, "{byte} at {at}");
            }
        }
    }
}

//! [`FrameParts`]: an outgoing frame whose large payloads are shared instead of copied.
//!
//! An encoder writes the headers and small payloads into one buffer, and records where each large payload belongs. The
//! TCP transport passes the slices to a vectored write.

use bytes::Bytes;

/// The bytes of one frame, as a list of slices. The receiver gets them as one buffer.
///
/// A leader sends the same records to each follower. With this type it copies only the headers between them.
#[derive(Clone, Debug, Default)]
pub struct FrameParts {
    /// The bytes that belong to this frame alone.
    own: Bytes,
    /// Each payload with the position in `own` before which it belongs. Most frames have none, and allocate nothing.
    shared: Vec<(usize, Bytes)>,
}

impl FrameParts {
    /// Returns `own` with each of `shared` inserted before the byte at its position.
    ///
    /// # Panics
    /// If the positions descend, or lie beyond the end of `own`.
    pub fn new(own: Bytes, shared: Vec<(usize, Bytes)>) -> Self {
        assert!(shared.iter().map(|(at, _)| *at).chain([own.len()]).is_sorted(), "a payload is out of place");
        Self { own, shared }
    }

    /// Appends `trailer`.
    pub fn push(&mut self, trailer: Bytes) {
        self.shared.push((self.own.len(), trailer));
    }

    /// The length of the whole frame in bytes.
    pub fn len(&self) -> usize {
        self.own.len() + self.shared.iter().map(|(_, payload)| payload.len()).sum::<usize>()
    }

    /// Whether the frame has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Lists the slices in order. Some may be empty.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(0).chain(self.shared.iter().map(|(at, _)| *at));
        let between = starts.zip(&self.shared).map(|(start, (end, payload))| (start..*end, payload));
        let rest = self.own.split_at(self.shared.last().map_or(0, |(at, _)| *at)).1;
        between.flat_map(|(own, payload)| [self.own.get(own).unwrap_or_default(), payload]).chain([rest])
    }

    /// Passes the same slices as [`Self::slices`] to `take`, which may keep them.
    #[cfg(feature = "tcp")]
    pub(crate) fn split(self, mut take: impl FnMut(Bytes)) {
        let Self { mut own, shared } = self;
        let mut taken = 0;
        for (at, payload) in shared {
            take(own.split_to(at - taken));
            take(payload);
            taken = at;
        }
        take(own);
    }

    /// Removes the first `count` bytes, or all if there are fewer, and returns them. No byte is copied.
    #[cfg(feature = "tcp")]
    pub(crate) fn split_to(&mut self, count: usize) -> Self {
        if count >= self.len() {
            return std::mem::take(self);
        }
        let mut shared = Vec::new();
        // How many of the `count` bytes come from `own`. It falls with each payload that begins among them.
        let mut own_bytes = count;
        for (at, payload) in &mut self.shared {
            if *at >= own_bytes {
                break;
            }
            let taken = payload.split_to(payload.len().min(own_bytes - *at));
            own_bytes -= taken.len();
            shared.push((*at, taken));
        }
        self.shared.retain(|(_, payload)| !payload.is_empty());
        for (at, _) in &mut self.shared {
            *at -= own_bytes;
        }
        Self { own: self.own.split_to(own_bytes), shared }
    }

    /// Joins the slices. This copies the frame, unless it consists of one.
    pub fn into_bytes(self) -> Bytes {
        if self.shared.is_empty() { self.own } else { self.slices().collect::<Vec<_>>().concat().into() }
    }
}

impl From<Bytes> for FrameParts {
    fn from(own: Bytes) -> Self {
        Self { own, shared: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_appear_at_their_positions() {
        let shared = [(0, "0"), (1, "11"), (1, "2"), (3, "3")].map(|(at, payload)| (at, payload.into()));
        let (frame, mut split) = (FrameParts::new("abc".into(), shared.into()), Vec::new());
        frame.clone().split(|slice| split.push(slice));
        assert!(frame.slices().eq(split.iter().map(Bytes::as_ref)));
        assert_eq!((frame.len(), frame.into_bytes()), (8, "0a112bc3".into()));
    }

    #[test]
    fn a_frame_splits_at_any_byte() {
        let shared = [(0, "0"), (1, "111"), (1, ""), (1, "2"), (3, "33")].map(|(at, payload)| (at, payload.into()));
        let whole = "0a1112bc33";
        for count in 0..=whole.len() {
            let mut rest = FrameParts::new("abc".into(), shared.to_vec());
            assert_eq!(rest.split_to(count).into_bytes(), whole[..count]);
            assert_eq!(rest.into_bytes(), whole[count..]);
        }
    }
}

//! The `acks` level of a produce request, which determines when the broker responds.

/// A produce request's `acks`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Acks {
    /// 0: the broker sends no response.
    None,
    /// 1: as [`Acks::All`], but the batch waits while the ISR is below its minimum, instead of
    /// failing at once. Clients with this default hardly retry.
    Leader,
    /// -1: the broker responds once every in-sync replica has synced the batch.
    All,
}

impl Acks {
    /// Parses the wire value. Returns `None` if it is not -1, 0 or 1.
    #[must_use]
    pub fn from_wire(acks: i16) -> Option<Acks> {
        match acks {
            0 => Some(Acks::None),
            1 => Some(Acks::Leader),
            -1 => Some(Acks::All),
            _ => None,
        }
    }
}

//! A scan's position within one slot or one large collection, in a form that a client can take to another process.
//!
//! Both are scanned in hash order, and each engine has its own hash seed. A position therefore names the order that it
//! refers to. In any other order, the scan starts that slot or collection again, which repeats elements but skips none.
//!
//! ```text
//!   │ offset │ restarts, 3 bits │ order ID, 16 │
//! ```
//!
//! A scan that takes longer than the time between two changes of primary would restart forever. Its pages therefore
//! grow after the first few restarts, until one page covers the whole slot or collection.
//!
//! An engine's own order ID is random, so two engines can have the same. Clients therefore get an ID that is derived
//! from the partition's term, which no two primaries share.

const ORDER_ID_BITS: u32 = 16;
const RESTART_BITS: u32 = 3;

/// Number of restarts that leave the page size unchanged. A rolling restart changes each primary twice.
const FREE_RESTARTS: u8 = 2;

/// Number of restarts after which a page has no size limit.
const RESTARTS_MAX: u8 = (1 << RESTART_BITS) - 1;

/// Factor by which pages grow with each restart beyond [`FREE_RESTARTS`].
const PAGE_GROWTH: usize = 16;

/// A position in the hash order of one engine. The default is the start, in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    offset: u64,
    /// Number of times that the scan has started this slot or collection again.
    restarts: u8,
    /// The hash order that `offset` refers to. No order has the ID 0.
    order_id: u16,
}

impl Position {
    /// Number of bits below the offset in an encoded position.
    pub const STAMP_BITS: u32 = RESTART_BITS + ORDER_ID_BITS;

    /// Decodes a position. Every number is valid.
    pub fn from_bits(bits: u64) -> Position {
        Position {
            offset: bits >> Position::STAMP_BITS,
            restarts: (bits >> ORDER_ID_BITS) as u8 & RESTARTS_MAX,
            order_id: bits as u16,
        }
    }

    /// Encodes the position. The start is 0.
    pub fn to_bits(self) -> u64 {
        self.offset << Position::STAMP_BITS | u64::from(self.restarts) << ORDER_ID_BITS | u64::from(self.order_id)
    }

    /// Returns the offset in the hash order.
    pub fn offset(self) -> u64 {
        self.offset
    }

    /// Returns the position at which the scan continues in the hash order `order_id`.
    pub fn resume_in(self, order_id: u16) -> Position {
        debug_assert_ne!(order_id, 0, "no order has the ID 0");

        if self.offset == 0 {
            return Position { offset: 0, restarts: 0, order_id };
        }
        if self.order_id == order_id {
            return self;
        }
        Position { offset: 0, restarts: (self.restarts + 1).min(RESTARTS_MAX), order_id }
    }

    /// Returns the same position, with the order that has the ID `from` named `to`. Other orders get another ID.
    pub fn rename_order(self, from: u16, to: u16) -> Position {
        match self.order_id {
            _ if self.offset == 0 => self,
            id if id == from => Position { order_id: to, ..self },
            _ => Position { order_id: !to, ..self },
        }
    }

    /// Returns the position at `offset` in the same order. Offset 0 is the start.
    pub fn advance_to(self, offset: u64) -> Position {
        if offset == 0 { Position::default() } else { Position { offset, ..self } }
    }

    /// Returns the number of elements to visit from this position if the client asks for `count`.
    pub fn page_size(self, count: usize) -> usize {
        if self.restarts == RESTARTS_MAX {
            return usize::MAX;
        }

        let growths = self.restarts.saturating_sub(FREE_RESTARTS);
        count.saturating_mul(PAGE_GROWTH.pow(u32::from(growths)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_kept_only_in_its_own_order() {
        let position = Position::default().resume_in(7).advance_to(1234);
        let decoded = Position::from_bits(position.to_bits());

        assert_eq!(decoded.resume_in(7).offset(), 1234);
        assert_eq!(decoded.resume_in(8).offset(), 0);
        assert_eq!(decoded.advance_to(0).to_bits(), 0);
    }

    #[test]
    fn pages_grow_after_repeated_restarts() {
        let mut position = Position::default();
        let mut sizes = Vec::new();
        for order_id in 1..=9 {
            position = Position::from_bits(position.to_bits()).resume_in(order_id).advance_to(1);
            sizes.push(position.page_size(10));
        }

        assert_eq!(sizes, [10, 10, 10, 160, 2560, 40_960, 655_360, usize::MAX, usize::MAX]);
    }
}

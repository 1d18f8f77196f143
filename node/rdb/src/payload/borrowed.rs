//! A fast path for the payloads of the common collections, which allocates nothing for an element.
//!
//! It accepts exactly the values that [`super::PayloadReader`] accepts for these types.

use crate::bytes::UnreadBytes;
use crate::pack::Listpack;
use crate::value::score_of;
use crate::{Interruption, Parsed, types};

const INVALID: Interruption = Interruption::Bad("invalid value");

/// The container types of a list's nodes.
const SINGLE_ITEM: u64 = 1;
const LISTPACK: u64 = 2;

/// One element of a collection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ElementRef<'a> {
    /// A list item.
    Item(&'a [u8]),
    /// A set member.
    Member(&'a [u8]),
    /// A sorted set member and its score, which is never NaN.
    Scored(&'a [u8], f64),
    /// A hash field and its value.
    Field(&'a [u8], &'a [u8]),
}

/// Passes each element of a payload's `body` to `visit`, and returns whether the value is valid and `visit` always
/// returned `true`. Returns `None` without a visit if the value's type needs a [`super::PayloadReader`].
pub fn visit_elements(body: &[u8], mut visit: impl FnMut(ElementRef<'_>) -> bool) -> Option<bool> {
    let (&number, value) = body.split_first()?;
    let mut rest = UnreadBytes(value);
    let mut visit = |element: ElementRef<'_>| {
        let is_nan = matches!(element, ElementRef::Scored(_, score) if score.is_nan());
        if !is_nan && visit(element) { Ok(()) } else { Err(INVALID) }
    };

    let result = match number {
        types::LIST | types::SET | types::SORTED_SET | types::HASH => visit_plain(number, &mut rest, &mut visit),
        types::LIST_PACKED => visit_nodes(&mut rest, &mut visit),
        types::SET_PACKED | types::SORTED_SET_PACKED | types::HASH_PACKED => {
            rest.borrowed_text().and_then(|block| visit_listpack(number, &block, &mut visit))
        }
        _ => return None,
    };
    Some(result.is_ok() && rest.0.is_empty())
}

fn visit_plain(
    number: u8,
    rest: &mut UnreadBytes<'_>,
    visit: &mut impl FnMut(ElementRef<'_>) -> Parsed<()>,
) -> Parsed<()> {
    for _ in 0..rest.length()? {
        let first = rest.borrowed_text()?;
        match number {
            types::LIST => visit(ElementRef::Item(&first))?,
            types::SET => visit(ElementRef::Member(&first))?,
            types::SORTED_SET => visit(ElementRef::Scored(&first, f64::from_bits(rest.word()?)))?,
            _ => visit(ElementRef::Field(&first, &rest.borrowed_text()?))?,
        }
    }
    Ok(())
}

fn visit_nodes(rest: &mut UnreadBytes<'_>, visit: &mut impl FnMut(ElementRef<'_>) -> Parsed<()>) -> Parsed<()> {
    for _ in 0..rest.length()? {
        match rest.length()? {
            SINGLE_ITEM => visit(ElementRef::Item(&rest.borrowed_text()?))?,
            LISTPACK => visit_listpack(types::LIST_PACKED, &rest.borrowed_text()?, visit)?,
            _ => return Err(INVALID),
        }
    }
    Ok(())
}

fn visit_listpack(number: u8, block: &[u8], visit: &mut impl FnMut(ElementRef<'_>) -> Parsed<()>) -> Parsed<()> {
    let mut elements = Listpack::new(block)?;
    let mut first_digits = Vec::new();
    let mut second_digits = Vec::new();

    while let Some(first) = elements.next()? {
        let first = first.text(&mut first_digits);
        let element = match number {
            types::LIST_PACKED => ElementRef::Item(first),
            types::SET_PACKED => ElementRef::Member(first),
            _ => {
                let second = elements.next()?.ok_or(INVALID)?.text(&mut second_digits);
                match number {
                    types::HASH_PACKED => ElementRef::Field(first, second),
                    _ => ElementRef::Scored(first, score_of(second)?),
                }
            }
        };
        visit(element)?;
    }

    Ok(())
}

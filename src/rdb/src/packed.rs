//! The packed containers that a dump holds as strings. Numbers are little-endian unless noted.
//!
//! ```text
//! listpack  u32 bytes, u16 count (all ones: unknown), elements, 0xff        element: encoding, data, their length backwards
//! ziplist   u32 bytes, u32 offset of the last, u16 count, elements, 0xff    element: length of the one before, encoding, data
//! zipmap    u8 count of pairs (from 254: unknown), pairs, 0xff              pair: length, name, length, u8 spare bytes, value, those
//! intset    u32 width, u32 count, integers
//! ```

use std::borrow::Cow;

use generation_proto::wire::take_array;

const END: u8 = 0xff;
const LISTPACK_HEAD_LEN: usize = 6;
const UNKNOWN_COUNT: u16 = u16::MAX;

/// In a zipmap: a u32 length follows, or the count is unknown.
const ZIPMAP_LONG: u8 = 254;

/// A kind of container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packing {
    Listpack,
    Ziplist,
    Intset,
    Zipmap,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Element<'a> {
    Text(&'a [u8]),
    Number(i64),
}

impl<'a> Element<'a> {
    pub(crate) fn text(self) -> Cow<'a, [u8]> {
        match self {
            Self::Text(text) => text.into(),
            Self::Number(number) => number.to_string().into_bytes().into(),
        }
    }
}

/// The elements of a container that has been checked from end to end.
#[derive(Debug, Clone)]
pub(crate) struct Elements<'a> {
    packing: Packing,
    /// The bytes of each integer of an intset.
    width: usize,
    /// Whether a zipmap's next element is a value.
    is_at_value: bool,
    rest: &'a [u8],
}

impl<'a> Elements<'a> {
    /// `None` if the container is damaged.
    pub(crate) fn new(packing: Packing, whole: &'a [u8]) -> Option<Self> {
        let mut rest = whole;
        let first = if packing == Packing::Zipmap {
            usize::from(*rest.split_off_first()?)
        } else {
            u32::from_le_bytes(take_array(&mut rest)?) as usize
        };
        let count = if packing == Packing::Zipmap {
            rest = rest.strip_suffix(&[END])?;
            (first < usize::from(ZIPMAP_LONG)).then_some(2 * first)
        } else if packing == Packing::Intset {
            let count = u32::from_le_bytes(take_array(&mut rest)?);
            matches!(first, 2 | 4 | 8).then_some(Some(count as usize))?
        } else {
            if packing == Packing::Ziplist {
                take_array::<4>(&mut rest)?;
            }
            let count = u16::from_le_bytes(take_array(&mut rest)?);
            rest = rest.strip_suffix(&[END]).filter(|_| first == whole.len())?;
            (count != UNKNOWN_COUNT).then_some(count.into())
        };
        let elements = Self {
            packing,
            width: first,
            is_at_value: false,
            rest,
        };
        let mut walked = elements.clone();
        let mut found = 0;
        while !walked.rest.is_empty() {
            walked.next()?;
            found += 1;
        }
        count.is_none_or(|count| count == found).then_some(elements)
    }

    /// The next element, if it is an integer.
    pub(crate) fn number(&mut self) -> Option<i64> {
        match self.next()? {
            Element::Number(number) => Some(number),
            Element::Text(_) => None,
        }
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = Element<'a>;

    fn next(&mut self) -> Option<Element<'a>> {
        match self.packing {
            Packing::Listpack => listpack_element(&mut self.rest),
            Packing::Ziplist => ziplist_element(&mut self.rest),
            Packing::Intset => integer(&mut self.rest, self.width),
            Packing::Zipmap => {
                self.is_at_value = !self.is_at_value;
                zipmap_element(&mut self.rest, !self.is_at_value)
            }
        }
    }
}

fn text<'a>(rest: &mut &'a [u8], len: usize) -> Option<Element<'a>> {
    rest.split_off(..len).map(Element::Text)
}

/// A signed integer of 1 to 8 bytes.
fn integer<'a>(rest: &mut &[u8], width: usize) -> Option<Element<'a>> {
    let mut bytes = [0; 8];
    bytes[8 - width..].copy_from_slice(rest.split_off(..width)?);
    Some(Element::Number(i64::from_le_bytes(bytes) >> (64 - 8 * width)))
}

fn listpack_element<'a>(rest: &mut &'a [u8]) -> Option<Element<'a>> {
    let before = rest.len();
    let [first] = take_array(rest)?;
    let element = match first {
        0..0x80 => Element::Number(first.into()),
        0x80..0xc0 => text(rest, usize::from(first & 0x3f))?,
        0xc0..0xe0 => Element::Number((i16::from_be_bytes([first, *rest.split_off_first()?]) << 3 >> 3).into()),
        0xe0..0xf0 => {
            let len = u16::from_be_bytes([first & 0x0f, *rest.split_off_first()?]);
            text(rest, len.into())?
        }
        0xf0 => {
            let len = u32::from_le_bytes(take_array(rest)?);
            text(rest, len as usize)?
        }
        0xf1..=0xf3 => integer(rest, usize::from(first - 0xef))?,
        0xf4 => integer(rest, 8)?,
        _ => return None,
    };
    let groups = groups_of(before - rest.len()) as usize;
    rest.split_off(..groups + usize::from(*rest.first()? == 0))?;
    Some(element)
}

/// In how many groups of 7 bits an element's length follows it.
const fn groups_of(len: usize) -> u32 {
    len.ilog2() / 7 + 1
}

/// Whether servers disagree on an element of a text of this length. Where the element's length fills two or more groups with ones, Redis
/// 7.4 puts a zero in front, and Redis 8.8 and Valkey 9.1 do not. Both forms are read here, and the later one is written.
pub(crate) const fn is_disputed(text_len: usize) -> bool {
    let len = text_len + 5;
    len > 0x80 && len + 1 == 1 << (7 * groups_of(len))
}

fn zipmap_element<'a>(rest: &mut &'a [u8], is_value: bool) -> Option<Element<'a>> {
    let len = match take_array(rest)? {
        [END] => return None,
        [ZIPMAP_LONG] => u32::from_le_bytes(take_array(rest)?) as usize,
        [len] => len.into(),
    };
    let [spare] = if is_value { take_array(rest)? } else { [0] };
    let element = text(rest, len)?;
    rest.split_off(..usize::from(spare)).map(|_| element)
}

fn ziplist_element<'a>(rest: &mut &'a [u8]) -> Option<Element<'a>> {
    if take_array(rest)? == [0xfe] {
        take_array::<4>(rest)?;
    }
    let [first] = take_array(rest)?;
    match first {
        0..0x40 => text(rest, first.into()),
        0x40..0x80 => {
            let len = u16::from_be_bytes([first & 0x3f, *rest.split_off_first()?]);
            text(rest, len.into())
        }
        0x80 => {
            let len = u32::from_be_bytes(take_array(rest)?);
            text(rest, len as usize)
        }
        0xc0 => integer(rest, 2),
        0xd0 => integer(rest, 4),
        0xe0 => integer(rest, 8),
        0xf0 => integer(rest, 3),
        0xfe => integer(rest, 1),
        0xf1..=0xfd => Some(Element::Number((first - 0xf1).into())),
        _ => None,
    }
}

/// Builds a listpack.
#[derive(Debug, Default)]
pub(crate) struct Listpack {
    elements: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub(crate) const fn len_bytes(&self) -> usize {
        self.elements.len()
    }

    pub(crate) fn push(&mut self, element: Element<'_>) {
        let start = self.elements.len();
        let out = &mut self.elements;
        match element {
            Element::Number(number @ 0..0x80) => out.push(number.to_le_bytes()[0]),
            Element::Number(number @ -0x8000..0x8000) => {
                out.push(0xf1);
                out.extend((number as i16).to_le_bytes());
            }
            Element::Number(number) => {
                out.push(0xf4);
                out.extend(number.to_le_bytes());
            }
            Element::Text(text) => {
                match text.len() {
                    len @ 0..0x40 => out.push(0x80 | len as u8),
                    len @ 0x40..0x1000 => out.extend((0xe000 | len as u16).to_be_bytes()),
                    len => {
                        out.push(0xf0);
                        out.extend((len as u32).to_le_bytes());
                    }
                }
                out.extend_from_slice(text);
            }
        }
        let len = out.len() - start;
        let groups = groups_of(len);
        for group in (0..groups).rev() {
            let mark = if group + 1 == groups { 0 } else { 0x80 };
            out.push((len >> (7 * group)) as u8 & 0x7f | mark);
        }
        self.count += 1;
    }

    /// The container of these elements, followed by those of `rest`.
    pub(crate) fn join(&self, rest: &Self) -> Vec<u8> {
        let len = LISTPACK_HEAD_LEN + self.elements.len() + rest.elements.len() + 1;
        let count = u16::try_from(self.count + rest.count).unwrap_or(UNKNOWN_COUNT);
        let len = (len as u32).to_le_bytes();
        let count = count.to_le_bytes();
        [&len[..], &count, &self.elements, &rest.elements, &[END]].concat()
    }
}

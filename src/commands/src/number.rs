//! Numbers as Redis reads and writes them.

use bigdecimal::{BigDecimal, RoundingMode, Zero as _};

/// Redis's bounds for `INCRBYFLOAT`: the length of an operand, the exponent of an 80-bit float, and the decimals of the result.
const MAX_FLOAT_BYTES: usize = 5_120;
const MAX_EXPONENT: i64 = 4_931;
const DECIMALS: i64 = 17;

/// Reads an integer in its one canonical form: no `+`, no spaces, no leading zeros.
#[inline]
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        b"0" => return Some(0),
        [b'-', b'1'..=b'9', ..] => (true, &text[1..]),
        [b'1'..=b'9', ..] => (false, text),
        _ => return None,
    };
    // Negative throughout, since `i64::MIN` has no positive counterpart.
    let negated = digits.iter().try_fold(0_i64, |sum, byte| {
        let digit = byte.is_ascii_digit().then(|| i64::from(byte - b'0'))?;
        sum.checked_mul(10)?.checked_sub(digit)
    })?;
    if is_negative {
        Some(negated)
    } else {
        negated.checked_neg()
    }
}

/// Appends an integer in decimal.
#[inline]
pub(crate) fn put_i64(out: &mut Vec<u8>, number: i64) {
    if number < 0 {
        out.push(b'-');
    }
    put_u64(out, number.unsigned_abs());
}

/// Appends a natural number in decimal.
#[inline]
pub(crate) fn put_u64(out: &mut Vec<u8>, number: u64) {
    let mut digits = [0; 20];
    let mut at = 20;
    let mut left = number;
    while left >= 10 {
        at -= 1;
        digits[at] = b'0' + (left % 10) as u8;
        left /= 10;
    }
    out.push(b'0' + left as u8);
    for &digit in &digits[at..] {
        out.push(digit);
    }
}

/// An operand of `INCRBYFLOAT`. `None` stands for infinity.
#[derive(Debug)]
pub struct Decimal(Option<BigDecimal>);

impl Decimal {
    /// Reads a number within the range of Redis's floats.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() < MAX_FLOAT_BYTES)?;
        // This decides the syntax.
        text.parse::<f64>().ok().filter(|number| !number.is_nan())?;
        if text.contains(['i', 'I']) {
            return Some(Self(None));
        }
        let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let exponent = i64::from(exponent.parse::<i32>().ok()?);
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let scale = i64::try_from(fraction.len()).ok()? - exponent;
        let number = BigDecimal::new(format!("{whole}{fraction}").parse().ok()?, scale);
        if number.is_zero() {
            return Some(Self(Some(BigDecimal::zero())));
        }
        (number.order_of_magnitude().abs() <= MAX_EXPONENT).then_some(Self(Some(number)))
    }

    pub(crate) const fn is_finite(&self) -> bool {
        self.0.is_some()
    }

    /// How many digits it has without an exponent, roughly.
    pub fn digits(&self) -> usize {
        let digits = |number: &BigDecimal| number.digits() + number.fractional_digit_count().unsigned_abs();
        self.0.as_ref().map_or(0, digits) as usize
    }
}

/// The sum for `INCRBYFLOAT`, or `None` if it is not finite. It is exact up to the decimals that Redis prints, so it has neither the
/// binary noise nor the lost digits of a float.
pub(crate) fn add_decimals(left: &Decimal, right: &Decimal) -> Option<String> {
    let sum = (left.0.as_ref()? + right.0.as_ref()?).with_scale_round(DECIMALS, RoundingMode::HalfEven);
    if sum.is_zero() {
        return Some("0".to_owned());
    }
    let text = (sum.order_of_magnitude() <= MAX_EXPONENT).then(|| sum.to_plain_string())?;
    Some(text.trim_end_matches('0').trim_end_matches('.').to_owned())
}

/// The shortest digits that read back as the same number, with an exponent where Redis writes one.
pub(crate) fn format_f64(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() <= (1_u64 << 62) as f64 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific.to_lowercase();
    };
    let exponent: i64 = exponent.parse().expect("invariant: Rust has written it");
    // The power of ten of the last digit.
    let last = mantissa
        .bytes()
        .filter(u8::is_ascii_digit)
        .fold(exponent + 1, |power, _| power - 1);
    if (-6..=7).contains(&last) || (last < 0 && exponent.abs() < 4) {
        return number.to_string();
    }
    format!("{mantissa}e{exponent:+}")
}

/// Reads a score or a timeout. Infinities are numbers, and what overflows to one is not.
pub(crate) fn parse_f64(text: &[u8]) -> Option<f64> {
    // Both ways round to the nearest.
    if let Some(integer) = parse_i64(text) {
        return Some(integer as f64);
    }
    let text = str::from_utf8(text).ok()?;
    let number: f64 = text.parse().ok()?;
    (number.is_finite() || text.contains(['i', 'I'])).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_read() {
        for number in [0, 7, -7, 10, 1_234_567, i64::MAX, i64::MIN] {
            let mut text = Vec::new();
            put_i64(&mut text, number);
            assert_eq!(text, number.to_string().as_bytes());
            assert_eq!(parse_i64(&text), Some(number));
        }
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "1.0", "9223372036854775808"] {
            assert_eq!(parse_i64(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn decimal_sums_are_exact() {
        let add = |left: &str, right: &str| {
            let [left, right] = [left, right].map(|text| Decimal::parse(text.as_bytes()).unwrap());
            add_decimals(&left, &right)
        };
        for (left, right, sum) in [
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "2.0E+2", "5200"),
            ("-0.0", "-0", "0"),
            ("9007199254740993", "1", "9007199254740994"),
            ("9223372036854775807", "+.5", "9223372036854775807.5"),
            ("-.5", "100.", "99.5"),
            ("1e-18", "0e999999", "0"),
            ("0.000000000000000016", "-1", "-0.99999999999999998"),
        ] {
            assert_eq!(add(left, right).as_deref(), Some(sum));
        }
        assert_eq!([add("1", "-inf"), add("9e4931", "9e4931")], [None, None]);
        for text in [
            "",
            " 1",
            "1 ",
            "1_0",
            "nan",
            "1e",
            ".",
            "1e4932",
            "1e-5000",
            "1e99999999999",
        ] {
            assert!(Decimal::parse(text.as_bytes()).is_none(), "{text:?}");
        }
    }
}

//! Numbers as Redis reads and writes them.

/// Reads an integer in its one canonical form: no `+`, no spaces, no leading zeros.
#[inline]
pub(crate) fn parse_i64(text: &[u8]) -> Option<i64> {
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

pub(crate) fn parse_f64(text: &[u8]) -> Option<f64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    (!number.is_nan()).then_some(number)
}

/// Appends an integer in decimal.
#[inline]
pub(crate) fn put_i64(out: &mut Vec<u8>, number: i64) {
    if number < 0 {
        out.push(b'-');
    }
    let (mut digits, mut at, mut left) = ([0; 20], 20, number.unsigned_abs());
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

/// The sum for `INCRBYFLOAT`, or `None` if it is not finite. It is rounded to the decimals of its operands, so that 0.1 + 0.2 is 0.3 as
/// it is with Redis's wider floats.
pub(crate) fn add_decimals(left: f64, right: f64) -> Option<String> {
    let decimals = |number: f64| number.to_string().split_once('.').map_or(0, |(_, tail)| tail.len());
    let (sum, precision) = (left + right, decimals(left).max(decimals(right)).min(17));
    let rounded: f64 = format!("{sum:.precision$}").parse().ok()?;
    // Adding zero turns -0 into 0.
    rounded.is_finite().then(|| (rounded + 0.0).to_string())
}

/// The shortest text that reads back as the same number, with an exponent for very large and very small ones.
pub(crate) fn format_f64(number: f64) -> String {
    match number.abs() {
        size if size.is_nan() => "nan".to_owned(),
        size if size.is_finite() && size >= 1e19 => format!("{number:e}").replace('e', "e+"),
        size if size > 0.0 && size < 1e-6 => format!("{number:e}"),
        _ => number.to_string(),
    }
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
    fn decimal_sums_have_no_binary_noise() {
        assert_eq!(add_decimals(0.1, 0.2).as_deref(), Some("0.3"));
        assert_eq!(add_decimals(5.0e3, 2.0e2).as_deref(), Some("5200"));
        assert_eq!(add_decimals(-0.0, -0.0).as_deref(), Some("0"));
        assert_eq!(add_decimals(1.0, f64::INFINITY), None);
    }
}

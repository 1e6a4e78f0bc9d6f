//! Parses and prints numbers as Redis does.
//!
//! There are three kinds. Integers have one spelling. Scores are `f64`, with the syntax of C's `strtod`. The operands
//! of `INCRBYFLOAT` are [`Decimal`]s, because Redis' `long double` differs between platforms and all replicas must get
//! the same digits.

use std::fmt;
use std::ops::Deref;

/// Parses an integer in its shortest form only: no `+`, no leading zero, no space, no `-0`.
pub(crate) fn parse_int(text: &[u8]) -> Option<i64> {
    let magnitude = |digits: &[u8]| {
        digits
            .iter()
            .try_fold(0u64, |sum, &byte| sum.checked_mul(10)?.checked_add(char::from(byte).to_digit(10)?.into()))
    };
    match text {
        b"0" => Some(0),
        [b'1'..=b'9', ..] => magnitude(text)?.try_into().ok(),
        [b'-', digits @ ..] if matches!(digits, [b'1'..=b'9', ..]) => 0i64.checked_sub_unsigned(magnitude(digits)?),
        _ => None,
    }
}

/// Parses a size with Redis' units: `k` is 1,000 bytes, and `kb` is 1,024.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let units = [("", 1), ("b", 1), ("k", 1000), ("m", 1_000_000), ("g", 1_000_000_000)];
    let mut units = units.into_iter().chain([("kb", 1 << 10), ("mb", 1 << 20), ("gb", 1 << 30)]);
    let (_, factor) = units.find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    digits.parse::<i64>().ok()?.checked_mul(factor).map(i64::cast_unsigned)
}

/// The decimal text of an integer, on the stack.
pub(crate) struct Digits {
    bytes: [u8; 20],
    start: usize,
}

impl Digits {
    pub(crate) fn new(value: i64) -> Self {
        // The digits fill the buffer from its end, so the byte before them is already the sign.
        let mut bytes = [b'-'; 20];
        let mut start = 20;
        let mut rest = value.unsigned_abs();
        for byte in bytes.iter_mut().rev() {
            *byte = b'0' + (rest % 10) as u8;
            rest /= 10;
            start -= 1;
            if rest == 0 {
                break;
            }
        }
        Self { bytes, start: start - usize::from(value < 0) }
    }
}

impl Deref for Digits {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes.split_at(self.start).1
    }
}

/// Parses a score. Rejects NaN, spaces, and numbers too large or too small for an `f64`.
pub(crate) fn parse_float(text: &[u8]) -> Option<f64> {
    let value = strtod(text)?;
    let mut mantissa = text.iter().take_while(|byte| !b"eEpP".contains(byte));
    let out_of_range = (value == 0.0 || value.is_infinite()) && mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    (!out_of_range).then_some(value)
}

/// Parses a range bound or a sort weight. Unlike a score it may be empty, begin with spaces, end at a NUL, or overflow.
pub(crate) fn parse_lenient_float(text: &[u8]) -> Option<f64> {
    let text = text.split(|&byte| byte == 0).next()?;
    if text.is_empty() { Some(0.0) } else { strtod(text.trim_ascii_start()) }
}

fn strtod(text: &[u8]) -> Option<f64> {
    let text = str::from_utf8(text).ok()?;
    text.parse().ok().or_else(|| hexadecimal(text)).filter(|value| !value.is_nan())
}

/// Parses C's form `0x1.8p3`.
fn hexadecimal(text: &str) -> Option<f64> {
    let (sign, text) = split_sign(text);
    let text = text.strip_prefix('0')?.strip_prefix(['x', 'X'])?;
    let (mantissa, exponent) = text.split_once(['p', 'P']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let mut digits = whole.chars().chain(fraction.chars()).map(|digit| digit.to_digit(16).map(f64::from));
    let first = digits.next()??;
    let value = digits.try_fold(first, |sum, digit| Some(sum * 16.0 + digit?))?;
    let exponent = i64::from(exponent.parse::<i16>().ok()?) - 4 * fraction.len() as i64;
    // `powi` may differ between platforms.
    let factor = if exponent < 0 { 0.5 } else { 2.0 };
    Some((0..exponent.abs().min(2200)).fold(f64::from(sign) * value, |value, _| value * factor))
}

fn split_sign(text: &str) -> (i8, &str) {
    (if text.starts_with('-') { -1 } else { 1 }, text.strip_prefix(['-', '+']).unwrap_or(text))
}

/// Calls `use_text` with the fewest digits that give the same number again. Redis' rules decide about the exponent.
pub(crate) fn with_float_text(value: f64, use_text: impl FnOnce(&[u8])) {
    // A whole number prints as an integer. Comparing the bits keeps -0 out of this case.
    if value.abs() <= (i64::MAX / 2) as f64 && (value as i64 as f64).to_bits() == value.to_bits() {
        return use_text(&Digits::new(value as i64));
    }
    let scientific = format!("{value:e}");
    let Some((mantissa, Ok(exponent))) = scientific.split_once('e').map(|(left, right)| (left, right.parse::<i32>()))
    else {
        return use_text(scientific.to_lowercase().as_bytes());
    };
    // The power of ten of the last digit.
    let last = exponent + 1 - mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    let is_plain = if last < 0 { last > -7 || exponent.abs() < 4 } else { last < 8 };
    use_text(if is_plain { value.to_string() } else { format!("{mantissa}e{exponent:+}") }.as_bytes());
}

/// What C's `%g` prints with this many significant digits.
pub(crate) fn float_text(value: f64, digits: usize) -> String {
    let last = digits as i32 - 1;
    let scientific = format!("{value:.*e}", digits - 1);
    match scientific.split_once('e').map(|(mantissa, exponent)| (mantissa, exponent.parse::<i32>())) {
        Some((_, Ok(exponent))) if exponent == last => format!("{value:.0}"),
        Some((_, Ok(exponent @ -4..))) if exponent < last => {
            trim_fraction(&format!("{value:.*}", (last - exponent) as usize)).to_owned()
        }
        Some((mantissa, Ok(exponent))) => format!("{}e{exponent:+03}", trim_fraction(mantissa)),
        _ => scientific.to_lowercase(),
    }
}

fn trim_fraction(text: &str) -> &str {
    text.trim_end_matches('0').trim_end_matches('.')
}

/// An operand of `INCRBYFLOAT`: 36 significant digits, in the range of C's `long double`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Operand {
    Finite(Decimal),
    Infinite,
}

/// `mantissa` × 10^`exponent`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Decimal {
    mantissa: i128,
    exponent: i32,
}

impl Operand {
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() < 5 * 1024)?;
        let rounded = strtod(text.as_bytes())?;
        // `strtod` has checked the syntax, so an `i` means infinity and an `x` a hexadecimal number.
        if text.contains(['i', 'I']) {
            Some(Self::Infinite)
        } else if text.contains(['x', 'X']) {
            Decimal::parse(&format!("{rounded:.35e}")).map(Self::Finite)
        } else {
            Decimal::parse(text).map(Self::Finite)
        }
    }

    /// Returns the text of the sum, unless it is infinite.
    pub(crate) fn add(self, other: Self) -> Option<String> {
        let (Self::Finite(a), Self::Finite(b)) = (self, other) else { return None };
        // Give the coarser operand as many digits as it can take, and round the finer one to that scale.
        let (mut coarse, fine) = if a.exponent > b.exponent { (a, b) } else { (b, a) };
        while coarse.exponent > fine.exponent && coarse.mantissa.abs() < MANTISSA_FULL {
            coarse = Decimal { mantissa: coarse.mantissa * 10, exponent: coarse.exponent - 1 };
        }
        coarse.mantissa += fine.round(coarse.exponent).mantissa;
        // Redis prints 17 decimal places.
        coarse.round(coarse.exponent.max(-17)).in_range().map(|sum| sum.to_string())
    }
}

impl Decimal {
    /// Parses a decimal number. Digits beyond the 36th are dropped.
    fn parse(text: &str) -> Option<Self> {
        let (sign, text) = split_sign(text);
        let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let mut exponent = i32::from(exponent.parse::<i16>().ok()?) - fraction.len() as i32;
        let mut mantissa = 0;
        for digit in whole.chars().chain(fraction.chars()) {
            if mantissa < MANTISSA_FULL {
                mantissa = mantissa * 10 + i128::from(digit.to_digit(10)?);
            } else {
                exponent += 1;
            }
        }
        Self { mantissa: mantissa * i128::from(sign), exponent }.in_range()
    }

    /// Rounds to a multiple of 10^`exponent`. A tie goes to even, so adding a number and subtracting it again gives 0.
    fn round(self, exponent: i32) -> Self {
        let Some(unit) = 10i128.checked_pow(exponent.abs_diff(self.exponent)) else {
            return Self { mantissa: 0, exponent };
        };
        let sign = self.mantissa.signum();
        let rounded = (self.mantissa.abs() + unit / 2) / unit;
        let is_tie = self.mantissa.abs() % unit == unit / 2 && unit > 1;
        Self { mantissa: sign * if is_tie { rounded & !1 } else { rounded }, exponent }
    }

    /// Returns the number unless it is outside the range of a `long double`.
    fn in_range(self) -> Option<Self> {
        let Some(digits) = self.mantissa.abs().checked_ilog10() else { return Some(Self { exponent: 0, ..self }) };
        (-4950..4932).contains(&(digits as i32 + self.exponent)).then_some(self)
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let places = self.exponent.unsigned_abs() as usize;
        if self.exponent >= 0 {
            return write!(f, "{}{:0<places$}", self.mantissa, "");
        }
        let mut text = format!("{:01$}", self.mantissa, places + 1 + usize::from(self.mantissa < 0));
        text.insert(text.len() - places, '.');
        f.write_str(trim_fraction(&text))
    }
}

/// From here on, a mantissa has all its 36 digits.
const MANTISSA_FULL: i128 = 10i128.pow(35);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_have_one_spelling() {
        for value in [0, 7, -10, i64::MAX, i64::MIN] {
            assert_eq!(parse_int(&Digits::new(value)), Some(value));
        }
        for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "9223372036854775808"] {
            assert_eq!(parse_int(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn scores_print_as_in_redis() {
        let cases = [(0.1, "0.1"), (1e17, "100000000000000000"), (5e18, "5e+18"), (3e-5, "0.00003"), (1e-7, "1e-7")];
        for (value, expected) in cases.into_iter().chain([(f64::NEG_INFINITY, "-inf"), (100.5, "100.5")]) {
            with_float_text(value, |text| assert_eq!(text, expected.as_bytes()));
        }
    }

    #[test]
    fn decimal_sums_are_exact_to_17_places() {
        let add = |a: &str, b: &str| Operand::parse(a.as_bytes()).unwrap().add(Operand::parse(b.as_bytes()).unwrap());
        assert_eq!(add("1000.1", "0.1").unwrap(), "1000.2");
        assert_eq!(add("5.0e3", "2e2").unwrap(), "5200");
        assert_eq!(add("0.25", "-0.3").unwrap(), "-0.05");
        assert_eq!(add("0", "-1e-30").unwrap(), "0");
        assert_eq!(add("1e-4000", "1e20").unwrap(), "100000000000000000000");
        for x in ["0.024390243902439025", "0.024390243902439035"] {
            assert_eq!(add(&add("0", x).unwrap(), &format!("-{x}")).unwrap(), "0");
        }
        assert_eq!(add("9e4931", "9e4931"), None);
    }
}

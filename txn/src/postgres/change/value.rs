//! Converts the text of a column to JSON, as PostgreSQL's `to_json` or as Debezium does.
//!
//! `triune.capture` fixes the settings that the text depends on: ISO dates in UTC, bytes in hex, and the C locale.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use tokio_postgres::types::{Kind, Type};

use super::image::{Token, visit_array};
use super::{Format, Problem};

/// The type of a column.
#[derive(Clone, Debug)]
pub(super) struct ColumnType {
    /// The type itself, or that of an array's elements.
    scalar: Type,
    /// PostgreSQL's `atttypmod`: the precision, or -1.
    modifier: i32,
    is_array: bool,
}

impl ColumnType {
    /// An unknown type counts as text.
    pub(super) fn new(oid: u32, modifier: i32) -> Self {
        let named = Type::from_oid(oid).unwrap_or(Type::TEXT);
        match named.kind() {
            // `int2vector` and `oidvector` are arrays too, but have another syntax.
            Kind::Array(element) if named.name().starts_with('_') => {
                Self { scalar: element.clone(), modifier, is_array: true }
            }
            _ => Self { scalar: named, modifier, is_array: false },
        }
    }

    pub(super) fn json(&self, text: Option<&str>, format: Format) -> Result<String, Problem> {
        let Some(array) = text.filter(|_| self.is_array) else { return self.scalar_json(text, format) };
        // A schema of Kafka Connect has a fixed number of dimensions, so Debezium's arrays are flattened.
        let is_nested = format == Format::Json;
        let mut json = String::new();
        visit_array(array, if self.scalar == Type::BOX { ';' } else { ',' }, &mut |token| {
            match token {
                Token::Open => json.extend(is_nested.then_some('[')),
                Token::Close => json.extend(is_nested.then_some(']')),
                Token::Delimiter => json.push(','),
                Token::Element(text) => json.push_str(&self.scalar_json(text.as_deref(), format)?),
            }
            Ok(())
        })?;
        Ok(if is_nested { json } else { format!("[{json}]") })
    }

    /// Returns the value in a template: its JSON, but a string without the quotes.
    pub(super) fn plain(&self, text: Option<&str>) -> Result<Option<String>, Problem> {
        let json = self.json(text, Format::Json)?;
        Ok(if json.starts_with(['"', 'n']) { serde_json::from_str(&json).unwrap_or(Some(json)) } else { Some(json) })
    }

    /// Returns the members of Kafka Connect's schema, without `optional` and `field`.
    pub(super) fn schema(&self) -> String {
        let plain = |kind: &str| format!(r#""type":"{kind}""#);
        let logical = |kind: &str, name: &str| format!(r#""type":"{kind}","name":"io.debezium.{name}","version":1"#);
        let scalar = match self.scalar {
            Type::BOOL => plain("boolean"),
            Type::INT2 => plain("int16"),
            Type::INT4 => plain("int32"),
            Type::INT8 | Type::OID => plain("int64"),
            Type::FLOAT4 => plain("float"),
            Type::FLOAT8 => plain("double"),
            Type::BYTEA => plain("bytes"),
            Type::MONEY => format!(r#"{DECIMAL},"parameters":{{"scale":"2"}}"#),
            Type::NUMERIC => match self.precision_and_scale() {
                Some((precision, scale)) => {
                    format!(r#"{DECIMAL},"parameters":{{"scale":"{scale}","connect.decimal.precision":"{precision}"}}"#)
                }
                None => logical("struct", "data.VariableScaleDecimal") + VARIABLE_SCALE_FIELDS,
            },
            Type::UUID => logical("string", "data.Uuid"),
            Type::JSON | Type::JSONB => logical("string", "data.Json"),
            Type::DATE => logical("int32", "time.Date"),
            Type::TIME if self.is_in_ms() => logical("int32", "time.Time"),
            Type::TIME => logical("int64", "time.MicroTime"),
            Type::TIMETZ => logical("string", "time.ZonedTime"),
            Type::TIMESTAMP if self.is_in_ms() => logical("int64", "time.Timestamp"),
            Type::TIMESTAMP => logical("int64", "time.MicroTimestamp"),
            Type::TIMESTAMPTZ => logical("string", "time.ZonedTimestamp"),
            _ => plain("string"),
        };
        if self.is_array { format!(r#""type":"array","items":{{{scalar},"optional":true}}"#) } else { scalar }
    }

    fn scalar_json(&self, text: Option<&str>, format: Format) -> Result<String, Problem> {
        let Some(text) = text else { return Ok("null".into()) };
        Ok(match self.scalar {
            Type::BOOL => (text == "t").to_string(),
            Type::INT2 | Type::INT4 | Type::INT8 | Type::FLOAT4 | Type::FLOAT8 if is_finite(text) => text.into(),
            _ if format != Format::Json => self.debezium(text, format).ok_or(Problem::Malformed)?,
            Type::NUMERIC if is_finite(text) => text.into(),
            Type::JSON | Type::JSONB => text.into(),
            Type::TIMESTAMP | Type::TIMESTAMPTZ => quoted(&text.replacen(' ', "T", 1).replace("+00", "+00:00")),
            _ => quoted(text),
        })
    }

    /// Returns `None` if the text is not one of this type. The numbers for the infinities are Debezium's.
    fn debezium(&self, text: &str, format: Format) -> Option<String> {
        let unit_us = if self.is_in_ms() { 1_000 } else { 1 };
        Some(match (&self.scalar, text) {
            (&Type::OID, _) => text.into(),
            (&Type::NUMERIC | &Type::MONEY, _) => self.decimal(&text.replace(['$', ','], ""), format)?,
            (&Type::BYTEA, _) => quoted(&BASE64.encode(from_hex(text.strip_prefix("\\x")?)?)),
            (&Type::DATE, "infinity") => "2146033979".into(),
            (&Type::DATE, "-infinity") => "-2147472691".into(),
            (&Type::DATE, _) => epoch_days(text)?.to_string(),
            (&Type::TIME, _) => (time_us(text)? / unit_us).to_string(),
            (&Type::TIMETZ, _) => quoted(&utc_time(text)?),
            (&Type::TIMESTAMP, "infinity") if self.is_in_ms() => "9223372036825200000".into(),
            (&Type::TIMESTAMP, "-infinity") if self.is_in_ms() => "-9223372036832400000".into(),
            (&Type::TIMESTAMP, "infinity") => i64::MAX.to_string(),
            (&Type::TIMESTAMP, "-infinity") => i64::MIN.to_string(),
            (&Type::TIMESTAMP, _) => {
                ((epoch_days(text)? * DAY_US + time_us(text.split(' ').nth(1)?)?) / unit_us).to_string()
            }
            (&Type::TIMESTAMPTZ, _) if !text.ends_with("infinity") => quoted(&self.zoned_timestamp(text)?),
            _ => quoted(text),
        })
    }

    fn decimal(&self, text: &str, format: Format) -> Option<String> {
        if format == Format::Debezium {
            return Some(quoted(match text {
                "NaN" => "NAN",
                "Infinity" => "POSITIVE_INFINITY",
                "-Infinity" => "NEGATIVE_INFINITY",
                _ => text,
            }));
        }
        if !is_finite(text) {
            return Some("null".into());
        }
        let mut unscaled = text.replace('.', "");
        let fixed_scale = if self.scalar == Type::MONEY { Some(2) } else { self.precision_and_scale().map(|it| it.1) };
        let scale = text.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let Some(fixed_scale) = fixed_scale else {
            return Some(format!(r#"{{"scale":{scale},"value":"{}"}}"#, BASE64.encode(twos_complement(&unscaled)?)));
        };
        // The text has as many decimals as the column. With a negative scale, it ends in zeros instead.
        if scale != usize::try_from(fixed_scale).unwrap_or(0) {
            return None;
        }
        for _ in fixed_scale..0 {
            unscaled.pop();
        }
        Some(quoted(&BASE64.encode(twos_complement(&unscaled)?)))
    }

    /// Converts `2020-01-02 03:04:05.6+00` to ISO 8601, with as many decimals as the column has.
    fn zoned_timestamp(&self, text: &str) -> Option<String> {
        let local = text.split_once('-')?.1.split_once('+')?.0.replacen(' ', "T", 1);
        let (whole, fraction) = local.split_once('.').unwrap_or((&local, ""));
        let year = match year_of(text)? {
            year @ 0..=9999 => format!("{year:04}"),
            year => format!("{year:+05}"),
        };
        Some(match usize::try_from(self.modifier).unwrap_or(6).min(6) {
            0 => format!("{year}-{whole}Z"),
            digits => format!("{year}-{whole}.{fraction:0<digits$}Z"),
        })
    }

    /// The modifier of a `numeric` is 4 more than the precision in the upper half and the scale in 11 signed bits.
    fn precision_and_scale(&self) -> Option<(i32, i32)> {
        let bits = self.modifier.checked_sub(4).filter(|bits| *bits >= 0)?;
        Some((bits >> 16, ((bits & 0x7ff) ^ 0x400) - 0x400))
    }

    const fn is_in_ms(&self) -> bool {
        matches!(self.modifier, 0..=3)
    }
}

/// Returns a JSON string.
pub(super) fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a string can be serialized")
}

fn is_finite(number: &str) -> bool {
    number.ends_with(|c: char| c.is_ascii_digit())
}

fn from_hex(digits: &str) -> Option<Vec<u8>> {
    let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
    digits.as_bytes().chunks(2).map(byte).collect()
}

/// Returns the shortest big-endian form of a decimal integer, as Java's `BigInteger.toByteArray` does.
fn twos_complement(integer: &str) -> Option<Vec<u8>> {
    if integer.len() > NUMERIC_DIGITS_MAX {
        return None;
    }
    // The magnitude in base 2^64, with the lowest limb first.
    let mut limbs = Vec::<u64>::new();
    for digits in integer.trim_start_matches('-').as_bytes().rchunks(19).rev() {
        let mut carry: u128 = str::from_utf8(digits).ok()?.parse().ok()?;
        for limb in &mut limbs {
            carry += u128::from(*limb) * 10_u128.pow(19);
            *limb = carry as u64;
            carry >>= 64;
        }
        limbs.push(carry as u64);
    }
    limbs.push(0);
    if integer.starts_with('-') {
        let mut carry = true;
        for limb in &mut limbs {
            *limb = (!*limb).wrapping_add(carry.into());
            carry &= *limb == 0;
        }
    }
    let mut bytes = Vec::from_iter(limbs.iter().flat_map(|limb| limb.to_le_bytes()));
    while matches!(bytes[..], [.., 0..=0x7f, 0] | [.., 0x80..=0xff, 0xff]) {
        bytes.pop();
    }
    bytes.reverse();
    Some(bytes)
}

/// The year of a date or a timestamp, where 1 BC is 0.
fn year_of(text: &str) -> Option<i128> {
    let year = number(text.split('-').next()?)?;
    Some(if text.ends_with(" BC") { 1 - year } else { year })
}

/// The days from 1970 to a date or a timestamp, by Howard Hinnant's `days_from_civil`.
fn epoch_days(text: &str) -> Option<i128> {
    let mut parts = text.split(['-', ' ']).skip(1);
    let month = number(parts.next()?)?;
    let day = number(parts.next()?)?;
    // The year begins in March, so that a leap day is its last.
    let year = year_of(text)? - i128::from(month <= 2);
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    Some(year * 365 + leap_days + (153 * ((month + 9) % 12) + 2) / 5 + day - 719_469)
}

/// Parses `03:04:05.6`, or the `03` or `03:30` of a time zone.
fn time_us(text: &str) -> Option<i128> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let parts = whole.split(':').zip([3_600, 60, 1]).map(|(part, unit)| Some(number(part)? * unit));
    Some(parts.sum::<Option<i128>>()? * 1_000_000 + number(&format!("{fraction:0<6}"))?)
}

/// Converts `03:04:05.6+02` to `01:04:05.6Z`.
fn utc_time(text: &str) -> Option<String> {
    let (local, zone) = text.split_once(['+', '-'])?;
    let offset_us = if text.contains('+') { time_us(zone)? } else { -time_us(zone)? };
    let seconds = (time_us(local)? - offset_us).rem_euclid(DAY_US) / 1_000_000;
    let fraction = local.trim_start_matches(|c| c != '.');
    Some(format!("{:02}:{:02}:{:02}{fraction}Z", seconds / 3_600, seconds / 60 % 60, seconds % 60))
}

/// Parses a small number into a wide type, so that no calculation here overflows.
fn number(digits: &str) -> Option<i128> {
    digits.parse::<u32>().ok().map(i128::from)
}

const DAY_US: i128 = 86_400_000_000;
/// Above PostgreSQL's limit. The conversion takes quadratic time.
const NUMERIC_DIGITS_MAX: usize = 150_000;
const DECIMAL: &str = r#""type":"bytes","name":"org.apache.kafka.connect.data.Decimal","version":1"#;
const VARIABLE_SCALE_FIELDS: &str = concat!(
    r#","doc":"Variable scaled decimal","fields":[{"type":"int32","optional":false,"field":"scale"},"#,
    r#"{"type":"bytes","optional":false,"field":"value"}]"#,
);

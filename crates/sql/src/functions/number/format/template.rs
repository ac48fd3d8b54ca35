//! The template language of `to_char` and `to_number` for numbers.
//!
//! Invariant: a [`Template`] has no conflicting patterns. Patterns for the locale use the symbols of the locale `C`.

use atoll_model::{Error, ErrorKind, Result};

/// A pattern or a literal character.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Item {
    Literal(char),
    /// `9`
    Digit,
    /// `0`
    Zero,
    /// `.` or `D`
    Point,
    /// `,` or `G`
    Separator,
    /// `L`
    Currency,
    /// `S`
    AnchoredSign,
    /// `MI`
    Minus,
    /// `PL`
    Plus,
    /// `SG`
    Sign,
    /// `PR`
    Brackets,
    /// `FM`
    FillMode,
    /// `V`
    Shift,
    /// `EEEE`
    Exponent,
    /// `RN`
    Roman {
        lowercase: bool,
    },
    /// `TH`
    Ordinal {
        lowercase: bool,
    },
    /// `B`, which has no effect on the output.
    Blank,
    /// `C` and `SP`, which are reserved.
    Reserved,
}

/// The patterns in both spellings. A pattern precedes those that are a prefix of it.
const PATTERNS: [(&str, &str, Item); 22] = [
    ("9", "9", Item::Digit),
    ("0", "0", Item::Zero),
    (".", ".", Item::Point),
    (",", ",", Item::Separator),
    ("B", "b", Item::Blank),
    ("C", "c", Item::Reserved),
    ("D", "d", Item::Point),
    ("EEEE", "eeee", Item::Exponent),
    ("FM", "fm", Item::FillMode),
    ("G", "g", Item::Separator),
    ("L", "l", Item::Currency),
    ("MI", "mi", Item::Minus),
    ("PL", "pl", Item::Plus),
    ("PR", "pr", Item::Brackets),
    ("RN", "RN", Item::Roman { lowercase: false }),
    ("rn", "rn", Item::Roman { lowercase: true }),
    ("SG", "sg", Item::Sign),
    ("SP", "sp", Item::Reserved),
    ("S", "s", Item::AnchoredSign),
    ("TH", "TH", Item::Ordinal { lowercase: false }),
    ("th", "th", Item::Ordinal { lowercase: true }),
    ("V", "v", Item::Shift),
];

/// A parsed template. Each flag is true if the corresponding [`Item`] occurs.
#[derive(Default)]
pub(super) struct Template {
    pub(super) items: Vec<Item>,
    /// The number of digit positions before the decimal point, including `shift`.
    pub(super) integer_digits: usize,
    /// The number of digit positions after the decimal point.
    pub(super) decimals: usize,
    /// The number of `9` after `V`.
    pub(super) shift: usize,
    /// The position from which leading zeros are shown.
    pub(super) first_zero: Option<usize>,
    /// The number of digit positions up to and including the last `0`.
    pub(super) zeros_end: usize,
    /// True if `S` is written before the number, because it precedes an integer digit or the number is shifted.
    pub(super) sign_leads: bool,
    pub(super) anchored_sign: bool,
    /// True for `MI` or `SG`.
    pub(super) minus: bool,
    /// True for `PL` or `SG`.
    pub(super) plus: bool,
    pub(super) brackets: bool,
    pub(super) point: bool,
    pub(super) fill_mode: bool,
    pub(super) exponent: bool,
    pub(super) roman: bool,
    shifted: bool,
    blank: bool,
}

impl Template {
    /// Parses a template, or fails with 42601 if its patterns conflict.
    pub(super) fn parse(mut text: &str) -> Result<Template> {
        let mut template = Template::default();
        let mut quoted = false;
        loop {
            if !quoted && let Some((item, rest)) = split_pattern(text) {
                template.check(item)?;
                template.add_pattern(item);
                text = rest;
                continue;
            }
            let mut chars = text.chars();
            match chars.next() {
                None => break,
                Some('"') => quoted = !quoted,
                // Outside of quotes, a backslash escapes only a quotation mark.
                Some('\\') if quoted || chars.as_str().starts_with('"') => {
                    template.items.push(Item::Literal(chars.next().unwrap_or('\\')));
                }
                Some(literal) => template.items.push(Item::Literal(literal)),
            }
            text = chars.as_str();
        }
        template.integer_digits += template.shift;
        template.sign_leads |= template.anchored_sign && template.shift > 0;
        Ok(template)
    }

    /// Checks that `item` may follow the patterns so far.
    fn check(&self, item: Item) -> Result<()> {
        let has_sign = self.anchored_sign || self.plus || self.minus;
        let message = match item {
            Item::Exponent if self.exponent => r#"cannot use "EEEE" twice"#,
            _ if self.exponent => r#""EEEE" must be the last pattern used"#,
            Item::Digit if self.brackets => r#""9" must be ahead of "PR""#,
            Item::Zero if self.brackets => r#""0" must be ahead of "PR""#,
            Item::Point if self.point => "multiple decimal points",
            Item::Point if self.shifted => r#"cannot use "V" and decimal point together"#,
            Item::Shift if self.point => r#"cannot use "V" and decimal point together"#,
            Item::AnchoredSign if self.anchored_sign => r#"cannot use "S" twice"#,
            Item::AnchoredSign if has_sign || self.brackets => r#"cannot use "S" and "PL"/"MI"/"SG"/"PR" together"#,
            Item::Minus if self.anchored_sign => r#"cannot use "S" and "MI" together"#,
            Item::Plus if self.anchored_sign => r#"cannot use "S" and "PL" together"#,
            Item::Sign if self.anchored_sign => r#"cannot use "S" and "SG" together"#,
            Item::Brackets if has_sign => r#"cannot use "PR" and "S"/"PL"/"MI"/"SG" together"#,
            Item::Exponent
                if has_sign || self.brackets || self.blank || self.fill_mode || self.roman || self.shifted =>
            {
                return Err(Error::new(ErrorKind::Syntax, r#""EEEE" is incompatible with other formats"#)
                    .detail(r#""EEEE" may only be used together with digit and decimal point patterns."#));
            }
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Syntax, message))
    }

    fn add_pattern(&mut self, item: Item) {
        self.items.push(item);
        match item {
            Item::Digit if self.shifted => self.shift += 1,
            Item::Digit | Item::Zero => self.add_digit(item == Item::Zero),
            Item::Point => self.point = true,
            Item::AnchoredSign => self.anchored_sign = true,
            Item::Minus => self.minus = true,
            Item::Plus => self.plus = true,
            Item::Sign => (self.minus, self.plus) = (true, true),
            Item::Brackets => self.brackets = true,
            Item::FillMode => self.fill_mode = true,
            Item::Shift => self.shifted = true,
            Item::Exponent => self.exponent = true,
            Item::Roman { .. } => self.roman = true,
            Item::Blank => self.blank |= self.integer_digits + self.decimals == 0,
            Item::Literal(_) | Item::Separator | Item::Currency | Item::Ordinal { .. } | Item::Reserved => {}
        }
    }

    fn add_digit(&mut self, is_zero: bool) {
        if self.point {
            self.decimals += 1;
        } else {
            self.first_zero = self.first_zero.or(is_zero.then_some(self.integer_digits));
            self.integer_digits += 1;
            self.sign_leads |= self.anchored_sign;
        }
        if is_zero {
            self.zeros_end = self.integer_digits + self.decimals;
        }
    }
}

fn split_pattern(text: &str) -> Option<(Item, &str)> {
    PATTERNS
        .iter()
        .find_map(|&(upper, lower, item)| Some((item, text.strip_prefix(upper).or(text.strip_prefix(lower))?)))
}

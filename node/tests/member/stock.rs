//! A plain store that vetoes: the number of units in a warehouse.

use triune_member::store::{PlainStore, RowError, Rows};
use triune_member::users::Account;

pub(crate) struct Stock;

#[derive(Clone)]
pub(crate) enum Change {
    Add(u64),
    Reserve(u64),
    /// Passes `check`, empties the stock, and then fails.
    Spoil,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StockError {
    #[error("only {0} left")]
    SoldOut(u64),
    #[error("spoiled")]
    Spoiled,
    #[error(transparent)]
    Row(#[from] RowError),
}

impl PlainStore for Stock {
    type Op = Change;
    type Query = ();
    type Reply = u64;
    type Error = StockError;

    const ID: u8 = 7;

    fn check(rows: &Rows, change: &Change) -> Result<(), StockError> {
        let units = Self::read(rows, ())?;
        match change {
            Change::Reserve(wanted) if *wanted > units => Err(StockError::SoldOut(units)),
            _ => Ok(()),
        }
    }

    fn apply(rows: &mut Rows, change: Change) -> Result<u64, StockError> {
        let units = match change {
            Change::Add(added) => Self::read(rows, ())? + added,
            Change::Reserve(wanted) => Self::read(rows, ())? - wanted,
            Change::Spoil => {
                rows.remove("units");
                return Err(StockError::Spoiled);
            }
        };
        rows.insert_json("units", &units)?;
        Ok(units)
    }

    fn read(rows: &Rows, (): ()) -> Result<u64, StockError> {
        Ok(rows.get_json("units")?.unwrap_or(0))
    }

    fn may_write(account: &Account, change: &Change) -> bool {
        account.has_role("shop") && matches!(change, Change::Reserve(_))
    }
}

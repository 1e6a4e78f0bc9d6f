//! A value whose type only its store knows: a query, a response, an error or a report.
//!
//! It is a `Box<dyn Any>` that can also be cloned, compared and printed, so that the member's own messages can be.

use std::any::Any;
use std::fmt;

/// What the member requires of a store's operations, queries, answers and reports.
pub trait Message: Any + Clone + fmt::Debug + PartialEq + Send + Sync {}

impl<T: Any + Clone + fmt::Debug + PartialEq + Send + Sync> Message for T {}

/// Holds a [`Message`] of any type.
pub struct Value(Box<dyn Erased>);

impl Value {
    /// Moves `message` to the heap.
    pub(crate) fn new(message: impl Message) -> Self {
        Self(Box::new(message))
    }

    /// Returns `None` if the value has another type.
    pub fn get<T: Message>(&self) -> Option<&T> {
        (&*self.0 as &dyn Any).downcast_ref()
    }

    /// Like [`Self::get`].
    pub(crate) fn get_mut<T: Message>(&mut self) -> Option<&mut T> {
        (&mut *self.0 as &mut dyn Any).downcast_mut()
    }

    /// Like [`Self::get`].
    pub(crate) fn take<T: Message>(self) -> Option<T> {
        (self.0 as Box<dyn Any>).downcast().ok().map(|boxed| *boxed)
    }
}

trait Erased: Any + fmt::Debug + Send + Sync {
    fn to_value(&self) -> Value;
    fn equals(&self, other: &Value) -> bool;
}

impl<T: Message> Erased for T {
    fn to_value(&self) -> Value {
        Value::new(self.clone())
    }

    fn equals(&self, other: &Value) -> bool {
        other.get() == Some(self)
    }
}

impl Clone for Value {
    fn clone(&self) -> Self {
        self.0.to_value()
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.0.equals(other)
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

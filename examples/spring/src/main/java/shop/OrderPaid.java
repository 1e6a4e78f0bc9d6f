package shop;

/** The value of a record in the topic {@code orders}, as JSON. */
record OrderPaid(int amount) {}

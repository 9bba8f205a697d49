CREATE TABLE placed (id text PRIMARY KEY, customer text, item text, price integer);

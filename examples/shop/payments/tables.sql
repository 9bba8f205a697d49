CREATE TABLE wallet (customer text PRIMARY KEY, money integer NOT NULL CHECK (money >= 0));
CREATE TABLE payment (id text PRIMARY KEY, customer text, price integer);

CREATE TABLE item (id text PRIMARY KEY, pieces integer NOT NULL CHECK (pieces >= 0));
CREATE TABLE reservation (id text PRIMARY KEY, item text);

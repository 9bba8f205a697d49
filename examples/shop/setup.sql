-- Creates the shop's four databases on one server, with sample data. Run it with psql, as a
-- superuser. Each role can connect only to its own database. See README.md.
\set ON_ERROR_STOP on

CREATE ROLE shop_log LOGIN PASSWORD 'log-password';
CREATE ROLE orders LOGIN PASSWORD 'orders-password';
CREATE ROLE payments LOGIN PASSWORD 'payments-password';
CREATE ROLE stock LOGIN PASSWORD 'stock-password';

CREATE DATABASE shop_log OWNER shop_log;
CREATE DATABASE orders OWNER orders;
CREATE DATABASE payments OWNER payments;
CREATE DATABASE stock OWNER stock;
REVOKE CONNECT ON DATABASE shop_log, orders, payments, stock FROM PUBLIC;

\connect orders
SET ROLE orders;
\include_relative orders/tables.sql

\connect payments
SET ROLE payments;
\include_relative payments/tables.sql
INSERT INTO wallet VALUES ('ada', 100);

\connect stock
SET ROLE stock;
\include_relative stock/tables.sql
INSERT INTO item VALUES ('chair', 10), ('table', 0);

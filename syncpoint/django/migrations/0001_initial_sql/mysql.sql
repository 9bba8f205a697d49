CREATE TABLE IF NOT EXISTS syncpoint_marker (branch char(70) PRIMARY KEY) ENGINE=InnoDB CHARACTER SET ascii COLLATE ascii_bin;

CREATE TABLE IF NOT EXISTS syncpoint_state (id int PRIMARY KEY, identity char(32) NOT NULL, purged_through char(36) NOT NULL) ENGINE=InnoDB CHARACTER SET ascii COLLATE ascii_bin;

INSERT INTO syncpoint_state VALUES (1, replace(uuid(), '-', ''), '') ON DUPLICATE KEY UPDATE id = id;

-- What an old server has that a dump must carry over.
CREATE USER legacy IDENTIFIED WITH mysql_native_password BY 'legacy-secret' WITH MAX_USER_CONNECTIONS 20;
CREATE USER 'o''neil'@'10.%' IDENTIFIED BY 'other-secret' PASSWORD EXPIRE INTERVAL 90 DAY COMMENT 'on leave';
CREATE USER owner IDENTIFIED BY 'owner-secret' ACCOUNT LOCK;
CREATE USER dba IDENTIFIED BY 'dba-secret';
CREATE ROLE reader;
GRANT ALL ON *.* TO dba WITH GRANT OPTION;
GRANT ALL ON app.* TO owner;
GRANT SELECT ON app.* TO reader;
GRANT reader TO legacy;
SET DEFAULT ROLE reader TO legacy;

USE app;
CREATE TABLE customers (
    id INT(11) AUTO_INCREMENT PRIMARY KEY,
    name VARCHAR(40) CHARACTER SET utf8 NOT NULL UNIQUE,
    city VARCHAR(40) CHARACTER SET latin1 DEFAULT 'Köln',
    kind ENUM('person', 'firm') CHECK (kind <> ''),
    photo BLOB,
    settings JSON,
    score DOUBLE,
    label VARCHAR(50) AS (CONCAT(name, '!')),
    since DATETIME(3) DEFAULT CURRENT_TIMESTAMP(3)
);
CREATE TABLE orders (id BIGINT PRIMARY KEY, customer INT, total DECIMAL(10, 2), FOREIGN KEY (customer) REFERENCES customers (id));
CREATE TABLE audit (id BIGINT, what VARCHAR(20)) PARTITION BY HASH (id) PARTITIONS 2;
CREATE TABLE ticks (id INT AUTO_INCREMENT PRIMARY KEY, server INT);
INSERT INTO customers (name, kind, photo, settings, score) VALUES ('Zoë', 'person', x'00ff27', '{"a": [1, 2.5]}', 1e0 / 3);
INSERT INTO orders VALUES (1, 1, 9.99);
GRANT UPDATE (city), INSERT ON customers TO 'o''neil'@'10.%';

CREATE DEFINER = owner VIEW totals AS SELECT name, SUM(total) AS total FROM customers c JOIN orders ON customer = c.id GROUP BY name;
CREATE DEFINER = owner VIEW best AS SELECT * FROM totals WHERE total > 5 AND name <> 'x';
CREATE DEFINER = owner TRIGGER audited AFTER INSERT ON t FOR EACH ROW INSERT INTO audit VALUES (NEW.id, 'insert');
SET GLOBAL log_bin_trust_function_creators = ON;
DELIMITER //
CREATE DEFINER = owner FUNCTION spent(who INT) RETURNS DECIMAL(10, 2)
BEGIN
    -- It is not declared deterministic.
    RETURN (SELECT SUM(total) FROM orders WHERE customer = who);
END//
CREATE PROCEDURE rename_customer(who INT, new_name VARCHAR(40)) UPDATE customers SET name = new_name WHERE id = who//
DELIMITER ;
GRANT EXECUTE ON PROCEDURE rename_customer TO legacy;
CREATE DEFINER = owner EVENT tick ON SCHEDULE EVERY 1 SECOND DO INSERT INTO ticks (server) VALUES (@@server_id);
CREATE EVENT retired ON SCHEDULE EVERY 1 SECOND DISABLE DO DELETE FROM orders;

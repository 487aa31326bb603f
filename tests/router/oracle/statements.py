"""The schemas and the statements of `tests/run moves random`.

In a statement, `{a|b}` is a random choice and `{NAME}` a random line of that entry of PARTS. A line that starts with
`!` calls a method of the client, with arguments separated by `,,`. `!global` runs in another session. A line
that is indented further continues the previous one.
"""

ACCOUNTS = """
CREATE SCHEMA a; CREATE SCHEMA b CHARACTER SET latin1; CREATE SCHEMA c;
CREATE TABLE c.secret (v INT); INSERT INTO c.secret VALUES (7);
CREATE ROLE reader, `odd``, role`; GRANT SELECT ON c.* TO reader;
CREATE USER plain, granted, admin;
GRANT ALL ON a.* TO plain, granted; GRANT ALL ON b.* TO plain, granted; GRANT ALL ON *.* TO admin;
GRANT reader, `odd``, role` TO plain, granted, admin; SET DEFAULT ROLE reader TO granted;
GRANT SELECT ON performance_schema.user_variables_by_thread TO granted"""

# Statements that run in each of the schemas `a` and `b`.
TABLES = """
DROP TABLE IF EXISTS t, prices, other, fires;
CREATE TABLE t (id INT AUTO_INCREMENT PRIMARY KEY, v VARCHAR(20),
    row_count INT DEFAULT 0, found_rows INT, warnings INT);
CREATE TABLE prices (v INT); CREATE TABLE fires (v INT);
CREATE TRIGGER fires BEFORE INSERT ON fires FOR EACH ROW CASE NEW.v
    WHEN 1 THEN SET @t = 'trigger'; WHEN 2 THEN SELECT 2.5 INTO @t; WHEN 3 THEN SET SESSION div_precision_increment = 9;
    WHEN 4 THEN DO GET_LOCK('l1', 0); WHEN 5 THEN CREATE TEMPORARY TABLE IF NOT EXISTS prices (v INT);
    WHEN 6 THEN DO @hidden := 6; WHEN 7 THEN SET @t = 7; SIGNAL SQLSTATE '45000';
    ELSE SET NEW.v = NEW.v + 1; END CASE"""
ROWS = """TRUNCATE t; DELETE FROM prices; DELETE FROM fires;
INSERT INTO t (v) VALUES (DATABASE()), ('two'), ('three'); INSERT INTO prices VALUES (10), (20)"""

# Each body becomes a procedure p_NAME and a function f_NAME, and one of each that then fails: p_NAME_fails.
BODIES = {
    "local": "DECLARE x INT; SET x = 1; SELECT 2 INTO x",
    "set": "SET @p = 'program'",
    "into": "SELECT 1.50 INTO @p",
    "hidden": "DO @hidden := 5",
    "zone": "SET time_zone = '+05:00'",
    "mode": "SET sql_mode = 'ANSI_QUOTES'",
    "names": "SET character_set_results = latin1, collation_connection = latin1_bin",
    "precision": "SET div_precision_increment = 8",
    "id": "SET insert_id = 70",
    "last": "DO LAST_INSERT_ID(33)",
    "time": "SET timestamp = 1000000000",
    "seed": "SET rand_seed1 = 1, rand_seed2 = 2",
    "untrack": "SET session_track_state_change = OFF, session_track_system_variables = '', "
               "@p = 3, div_precision_increment = 1",
    "blind": "SET session_track_state_change = OFF; CREATE TEMPORARY TABLE prices (v INT); "
             "SET session_track_state_change = ON",
    "temp": "CREATE TEMPORARY TABLE prices (v INT)",
    "both": "SET div_precision_increment = 2; CREATE TEMPORARY TABLE prices (v INT)",
    "drop": "DROP TEMPORARY TABLE IF EXISTS prices",
    "save": "SAVEPOINT s",
    "lock": "DO GET_LOCK('l1', 0)",
    "write": "INSERT INTO t (v) VALUES ('program')",
    "diagnostics": "GET DIAGNOSTICS @p = NUMBER",
    "next": "SET TRANSACTION READ ONLY",
    "resignal": "DECLARE EXIT HANDLER FOR SQLEXCEPTION RESIGNAL; DELETE FROM no_such",
    "warn": "SIGNAL SQLSTATE '01000'",
}
# These are not allowed in functions.
PROCEDURES = {
    "mask": "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; "
            "PREPARE x FROM 'CREATE TABLE other (v TEXT) COLLATE no_such';"
            "CREATE TEMPORARY TABLE prices (v INT)",
    "begin": "START TRANSACTION; INSERT INTO prices VALUES (5)",
    "manual": "SET autocommit = 0; SAVEPOINT s",
    "prepare": "PREPARE s FROM 'SELECT 5'",
    "dynamic": "PREPARE x FROM 'SELECT 4 INTO @p'; EXECUTE x; DEALLOCATE PREPARE x",
    "half": "DECLARE EXIT HANDLER FOR SQLEXCEPTION RESIGNAL; SELECT f_resignal()",
    "role": "SET ROLE ALL",
    "read": "SELECT @a, @b, @p, @t, @hidden; SELECT 1 / 3, @@time_zone",
}
PROGRAMS = [
    *(f"CREATE PROCEDURE p_{name}{suffix}() BEGIN {body}; {end} END" for name, body in (BODIES | PROCEDURES).items()
      for suffix, end in (("", ""), ("_fails", "SIGNAL SQLSTATE '45000';"))),
    *(f"CREATE FUNCTION f_{name}{suffix}() RETURNS INT BEGIN {body}; {end} RETURN 1; END"
      for name, body in BODIES.items() for suffix, end in (("", ""), ("_fails", "SIGNAL SQLSTATE '45000';"))),
    *(f"CREATE VIEW v_{name} AS SELECT f_{name}() AS v" for name in BODIES),
    "CREATE PROCEDURE p_out(OUT x DECIMAL(5, 2), INOUT y TEXT) SET x = 1.5, y = CONCAT(y, '!')",
    "CREATE FUNCTION my_row_count() RETURNS INT RETURN 5",
]

PARTS = {
    "BODY": "\n".join(BODIES),
    "PROCEDURE": "\n".join(BODIES | PROCEDURES),
    "SLOT": "1\n1\n2",
    "VAR": "@a\n@a\n@A\n@b\n@`odd ``name`\n@'it''s'\n@a.b$c\n@\"q\"\n@`\xc3\xa9`\n@`back\\slash`\n@1",
    "VALUE": r"""
        {1|-9223372036854775808|18446744073709551615|CAST(1 AS UNSIGNED)|TRUE|b'101'|b'101' + 0}
        {1.50|-0.000|123456789012345678901234567890.123456789|1 / 3|CAST(5 AS DECIMAL(10, 0))}
        {1e0|0.1e0 + 0.2e0|-0e0|1.7976931348623157e308|5e-324|CAST(1.1 AS FLOAT)|PI()}
        {'text'|''|' '|'it''s'|'a\\b'|'\0'|'NULL'|REPEAT('x', 70000)|x'00ff'|_binary''}
        {_latin1 x'e9'|_utf8mb4 x'f09f9880'|_gbk x'bf5c'|_utf16 x'0041'|_utf8mb4'a' COLLATE utf8mb4_bin|_ascii x'ff'}
        {NULL|CAST(NULL AS SIGNED)|CAST(NULL AS DECIMAL(5, 2))|CAST(NULL AS DOUBLE)
            |CAST(NULL AS CHAR CHARACTER SET latin1)}
        {DATE'2020-01-02'|TIME'01:02:03.5'|JSON_OBJECT('k', 1)|POINT(1, 2)|@b|(SELECT MAX(v) FROM t)}""",
    "SET": "SET \nSET SESSION \nSET @@\nset @@session.\nSET LOCAL \nSET/**/@@local.",
    "SETTING": """
        time_zone = {'+02:00'|'-07:30'|DEFAULT|'no_such'}
        div_precision_increment = {0|7|99|DEFAULT}
        {sql_select_limit|max_join_size|max_error_count} = {0|1|2|DEFAULT}
        {sql_big_selects|sql_safe_updates|foreign_key_checks|sql_notes|sql_warnings|sql_auto_is_null
            |sql_buffer_result} = {0|1}
        {auto_increment_increment|auto_increment_offset|group_concat_max_len|default_week_format} = {4|5}
        lc_{time_names|messages} = 'de_DE'
        transaction_{isolation = 'READ-COMMITTED'|isolation = 'SERIALIZABLE'|read_only = 1|read_only = 0}
        {optimizer_switch = 'index_merge=off'|long_query_time = 0.25|completion_type = 'CHAIN'|lock_wait_timeout = 3}
        {sql_log_bin = 0|binlog_format = STATEMENT|profiling = 1|optimizer_trace = 'enabled=on'|no_such = 1}""",
    "MODE": "'ANSI_QUOTES'\n'NO_BACKSLASH_ESCAPES'\n'ANSI'\n''\nDEFAULT\n"
            "'IGNORE_SPACE,PAD_CHAR_TO_FULL_LENGTH,NO_AUTO_VALUE_ON_ZERO'",
    "CHARSET": "latin1\nlatin1\ngbk\nutf8mb4\nsjis\nbinary\nutf8mb3",
    "WRITE": """
        INSERT INTO t (v) VALUES {('x')|('y'), ('z')|(@a)|(REPEAT('x', 30))}
        INSERT {|IGNORE }INTO t (id) VALUES ({1|0|9})
        {DELETE FROM prices|INSERT INTO prices VALUES (30)|UPDATE prices SET v = v + 1}
        UPDATE t SET v = 'two' WHERE id {= 2|> 0}""",
    "READ": """
        SELECT * FROM {t|prices|no_such|c.secret}
        SELECT {1|1 / 3|1 / 0|DATABASE()|LAST_INSERT_ID()|"v" FROM t|'a\\\\b'|'\xc3\xa9'|FROM_UNIXTIME(0)|{VAR}
            |@@sql_mode}""",
    "CHANGE": """
        SET {VAR} = {VALUE}
        {SELECT 5 INTO {VAR}|DO {VAR} := 6}
        {SET}{SETTING}
        CREATE TEMPORARY TABLE prices (v INT)
        {SAVEPOINT s|DO GET_LOCK('l1', 0)|SET ROLE ALL|USE b|SET insert_id = 50|HANDLER t OPEN
            |SET TRANSACTION READ ONLY}""",
    "DIAGNOSTICS": """
        SELECT {ROW_COUNT()|FOUND_ROWS()|row_count ()|found_rows/**/()|`row_count`()|`found_rows`()
            |/*!50000 ROW_COUNT*/()}
        {SHOW WARNINGS|SHOW ERRORS|SHOW COUNT(*) WARNINGS|show /* */ warnings LIMIT 1
            |SELECT @@warning_count, @@session.error_count}
        {SELECT @@`warning_count`|SHOW VARIABLES LIKE '%r_count'|SHOW VARIABLES LIKE 'warning_count'}
        GET {|CURRENT }DIAGNOSTICS {@a = NUMBER, @b = ROW_COUNT|CONDITION 1 @a = MYSQL_ERRNO, @b = MESSAGE_TEXT}
        {SET @a = ROW_COUNT()|INSERT INTO prices VALUES (FOUND_ROWS())}""",
    "PREPARED": """
        SELECT {?|? + 1|?, ? / 3|CONCAT(?, 'a')|* FROM t WHERE id > ?|* FROM prices|* FROM other|DATABASE(), v FROM t}
        {READ}
        {READ}
        {INSERT INTO t (v) VALUES (?)|DELETE FROM prices WHERE v > ?|SET @a = ?|SELECT ? INTO @b|CALL p_out(?, ?)}
        {{WRITE}|{CHANGE}|{DIAGNOSTICS}|SELECT f_{BODY}()|CALL p_{PROCEDURE}()}""",
    "EXECUTE": "!execute,,{SLOT},,{1|2|text|NULL}",
}

# A sequence draws from a few topics, so that their statements meet often.
TOPICS = {
    "transactions": """
        {BEGIN|START TRANSACTION {READ ONLY|WITH CONSISTENT SNAPSHOT}}
        {COMMIT|ROLLBACK}{||| AND CHAIN}
        SET autocommit = {0|0|1}
        SET {|SESSION }TRANSACTION {READ ONLY|READ WRITE|ISOLATION LEVEL SERIALIZABLE}
        SET @@transaction_{read_only = 1|isolation = 'READ-UNCOMMITTED'}
        {WRITE}""",
    "savepoints": """
        SET autocommit = {0|0|0|1}
        SAVEPOINT s
        SET autocommit = 0; SAVEPOINT s
        {ROLLBACK TO s|ROLLBACK TO s|RELEASE SAVEPOINT s|COMMIT|CREATE TABLE other (v TEXT) COLLATE no_such}
        {WRITE}""",
    "xa": """
        XA {START|START|END|PREPARE|COMMIT|ROLLBACK} 'x'
        XA START 'x'; {WRITE}; XA END 'x'{|; XA PREPARE 'x'|; XA COMMIT 'x' ONE PHASE}""",
    "locks": """
        LOCK TABLES {t READ|prices WRITE|no_such READ|t WRITE, prices READ}
        {UNLOCK TABLES|UNLOCK TABLES|BEGIN|COMMIT|UNLOCK INSTANCE}
        {FLUSH TABLES WITH READ LOCK|FLUSH TABLES t {WITH READ LOCK|FOR EXPORT}|LOCK INSTANCE FOR BACKUP|FLUSH STATUS}
        {SELECT|DO} {GET_LOCK('l1', 0)|get_lock ('l2', 0)|`get_lock`('l1', 0)|RELEASE_LOCK('l1')|RELEASE_ALL_LOCKS()}
        SELECT GET_LOCK('l1', 0), (SELECT v FROM a.t)
        {WRITE}""",
    "temporary tables": """
        CREATE TEMPORARY TABLE {prices (v INT)|IF NOT EXISTS prices (v INT)|prices SELECT 1 AS v|other LIKE t}
        CREATE {|TEMPORARY }TABLE other {(v TEXT) COLLATE no_such|(v INT, v INT)|(v INT)
            |(v INT PRIMARY KEY) SELECT 1 AS v FROM t}
        DROP {|TEMPORARY |TEMPORARY }TABLE {|IF EXISTS }{prices|other|other, no_such}
        ALTER TABLE {other RENAME prices|prices RENAME other|prices COMMENT 'x'}
        {WRITE}""",
    "stored programs": """
        CALL {|||b.}p_{PROCEDURE}{||_fails}()
        {SELECT|DO|SET @a =} f_{BODY}{||_fails}()
        SELECT * FROM v_{BODY}
        INSERT INTO fires VALUES ({1|2|3|4|5|6|7|8})
        {CALL p_out(@a, @b)|CALL p_read()|CALL no_such()|SET autocommit = 0|{WRITE}}""",
    "comments": """
        /*!{|50000|80000|99999|080000|999999} {CHANGE} */
        {/* ' */|/* SELECT */|/*+ x */|/*!99999 SELECT */|/*!99999 ' */|/*!99999 /* */ */|-- '\\n
            |# /*\\n} {{CHANGE}|{DIAGNOSTICS}}
        CREATE /*!{32302|99999} TEMPORARY */ TABLE {prices|other} (v INT)
        SELECT 1 {--|-- |#|/*!99999 +|/*!50000 +}{1|(@a := 2)|GET_LOCK('l1', 0)|ROW_COUNT()}{| */}
        SELECT /*+ SET_VAR({div_precision_increment = 1|sql_mode = 'ANSI_QUOTES'|time_zone = '+09:00'
            |timestamp = 5}) */ 1 / 3""",
    "modes": r"""
        SET sql_mode = {MODE}
        {|SET sql_mode = {MODE}; }SELECT {'\'|"\"|'\''|1 AS "\"}, {@a := 3|GET_LOCK('l1', 0)|ROW_COUNT()} {|-- '|-- "}
        SET sql_mode = {MODE}; SET {@"a b" = 1|@a = '\', @b = 2 -- '|@'a\b' = 3}
        SELECT @"a b", @'a\b', @`a\b`, "v" FROM t""",
    "character sets": """
        SET {NAMES|NAMES|CHARACTER SET} {CHARSET}
        SET {NAMES latin1 COLLATE latin1_bin|NAMES no_such|character_set_results = NULL
            |collation_connection = utf16_bin}
        SET character_set_{client|results|connection|database|server|filesystem} = {CHARSET}
        {SET @`\xe9` = '\xe9'|SELECT @`\xe9`, @`\xc3\xa9`|SELECT '\xbf\\', @a := 4 -- '|SELECT 1 AS \xbf`, @b := 5}
        {SET @a = '\xc3\xa9'|SELECT @a, COLLATION('a')|DO @`\xc3\xa9` := 1}""",
    "user variables": """
        SET {VAR} {=|:=} {VALUE}
        SET {VAR} = {VALUE}, {{VAR} = {VALUE}|{SETTING}|@b = (SELECT v FROM t)}
        {SELECT {VALUE} INTO {VAR}|DO {VAR} := {VALUE}|SELECT {VAR} := id FROM t|SELECT id FROM t INTO {VAR}}
        SELECT {VAR}{| + 1| / 3|, COLLATION(@a), COERCIBILITY(@a)}""",
    "session variables": """
        {SET}{SETTING}
        SET {SETTING}, {SETTING}
        {{READ}|{WRITE}|SELECT id FROM t WHERE id IS NULL}""",
    "one-shot variables": """
        {SET}{insert_id = 50|last_insert_id = 60|identity = 61|timestamp = 1000000000.5|timestamp = DEFAULT}
        SET {rand_seed1 = 1, rand_seed2 = 2|sql_auto_is_null = 1|gtid_next = 'ANONYMOUS'|gtid_next = 'AUTOMATIC'}
        SELECT {RAND() < 1e-6|NOW() < '2020-01-01'|LAST_INSERT_ID()|LAST_INSERT_ID(8)|@@insert_id
            |id FROM t WHERE id IS NULL}
        INSERT INTO t (v) VALUES ('x')""",
    # Left out: session_track_system_variables = NULL. The router then passes on a report that mysqld would not send.
    "trackers": """
        {SET}session_track_{state_change|schema} = {ON|OFF|DEFAULT}
        {SET}session_track_system_variables = {''|'*'|'time_zone'|'sql_mode,div_precision_increment'|DEFAULT}
        {SET}session_track_{transaction_info = {OFF|STATE|CHARACTERISTICS}|gtids = OWN_GTID}
        SELECT @@session_track_state_change, @@session_track_system_variables, @@session_track_transaction_info
        {CHANGE}
        {{CHANGE}|BEGIN|COMMIT|{WRITE}}""",
    "defaults": """
        !global,,{time_zone = '+03:00'|sql_mode = 'ANSI'|autocommit = 0|transaction_isolation = 'READ-COMMITTED'}
        !global,,{div_precision_increment = 6|sql_select_limit = 1|auto_increment_increment = 3
            |session_track_schema = OFF}
        SET {time_zone|sql_mode|div_precision_increment|autocommit} = DEFAULT
        {READ}""",
    "roles and schemas": """
        SET ROLE {reader|NONE|ALL|DEFAULT|ALL EXCEPT reader|`odd``, role`|no_such}
        {USE |!init_db,,}{a|b|b|c|no_such|information_schema}
        SELECT {CURRENT_ROLE()|* FROM c.secret|DATABASE(), @@character_set_database|v FROM t}""",
    "SQL PREPARE and HANDLER": """
        PREPARE s FROM {'SELECT * FROM prices'|'SET @a = 9'|'CREATE TEMPORARY TABLE prices (v INT)'|'no such'|@a}
        {EXECUTE s|EXECUTE s|DEALLOCATE PREPARE s}
        HANDLER {t OPEN|t OPEN|t READ NEXT|t READ `PRIMARY` NEXT|t CLOSE|no_such OPEN}""",
    "diagnostics": """
        {DIAGNOSTICS}
        {DIAGNOSTICS}
        {{WRITE}|SELECT SQL_CALC_FOUND_ROWS * FROM t LIMIT 1|SELECT 1 / 0|DO CAST('x' AS SIGNED)|no such|SELECT no_such}
        {SELECT row_count, found_rows, warnings FROM t|UPDATE t SET row_count = 1|SELECT my_row_count(), 'ROW_COUNT()'}
        {DO 1|!ping|SET @b = 1}""",
    "commands": """
        {!reset_connection|!reset_connection|!ping|!init_db,,b|!set_option,,{0|1}}
        {CHANGE}""",
    "prepared statements": """
        !prepare,,{SLOT},,{PREPARED}
        {EXECUTE}
        {EXECUTE}
        {!execute,,{SLOT},,1,,cursor|!fetch,,{SLOT}|!long_data,,{SLOT}|!reset_statement,,{SLOT}
            |!close_statement,,{SLOT}}
        {USE b|SET sql_mode = {MODE}|SET NAMES {CHARSET}|{SET}{SETTING}|SET @a = {VALUE}}
        {ALTER TABLE {t|prices} ADD extra INT|CREATE TABLE other (v INT)|DROP TABLE prices|{CHANGE}}""",
}
ANY_TOPIC = "{READ}\n{WRITE}"

# These end every sequence. The first ones would be disturbed by the others.
PROBES = [
    "SELECT RAND() < 1e-6, NOW() < '2020-01-01', LAST_INSERT_ID(), DATABASE(), CURRENT_ROLE(), 1 / 3,"
    " '\xc3\xa9' LIMIT 1",
    "INSERT INTO a.t (v) VALUES ('probe')",
    "SELECT * FROM prices LIMIT 9",
    "SELECT @a, @b, @p, @t, @hidden, @`odd ``name`, @'it''s', @a.b$c, @q, @`\xc3\xa9`, @`back\\slash`, @1 LIMIT 1",
    "SHOW SESSION VARIABLES WHERE variable_name NOT IN ('timestamp', 'pseudo_thread_id', 'statement_id',"
    " 'gtid_executed', 'warning_count', 'error_count')",
    "ROLLBACK TO s",
    "SELECT RELEASE_ALL_LOCKS() LIMIT 1",
]

# What the sweep cannot derive from the server. Every dynamic global variable is tried, whether or not it is listed.
#
#   values   Further values of a number. For any other variable, these replace the derived ones.
#   undo     Steps that replace setting the old value again.
#   cause    Words, besides the variable's name, that name the cause in `status`.

admin_ssl_ca: &file {values: [missing.pem]}
admin_ssl_capath: *file
admin_ssl_cert: *file
admin_ssl_cipher: &cipher {values: [ECDHE-RSA-AES128-GCM-SHA256]}
admin_ssl_crl: *file
admin_ssl_crlpath: *file
admin_ssl_key: *file
admin_tls_ciphersuites: &suite {values: [TLS_AES_128_GCM_SHA256]}
admin_tls_version: &tls {values: [TLSv1.2, TLSv1.3]}
authentication_policy: {values: [sha256_password]}
character_set_client: &charset {values: [latin1, binary]}
character_set_connection: *charset
character_set_database: *charset
character_set_filesystem: *charset
character_set_results: *charset
character_set_server: *charset
clone_ssl_ca: *file
clone_ssl_cert: *file
clone_ssl_key: *file
clone_valid_donor_list: {values: ["localhost:3306"]}
collation_connection: &collation {values: [utf8mb4_bin, latin1_swedish_ci]}
collation_database: *collation
collation_server: *collation
default_collation_for_utf8mb4: {values: [utf8mb4_general_ci]}
default_storage_engine: &engine {values: [MyISAM, MEMORY]}
default_tmp_storage_engine: *engine
external_table_secondary_storage_engine: *engine
external_table_storage_engine: *engine
ft_boolean_syntax: {values: [' +-><()~*:""&|']}
general_log_file: {values: [other-general.log]}
init_connect: {values: [SET autocommit = 0, CALL app.missing()], cause: [aborted connection, error 1184]}
init_replica: {values: [DO 1, CALL app.missing()]}
innodb_buffer_pool_filename: {values: [other_buffer_pool]}
innodb_ft_aux_table: &stopwords {values: [app/words]}
innodb_ft_server_stopword_table: *stopwords
innodb_ft_user_stopword_table: *stopwords
innodb_monitor_disable: &monitor {values: [all], undo: DO 0}
innodb_monitor_enable: *monitor
innodb_monitor_reset: *monitor
innodb_monitor_reset_all: *monitor
innodb_redo_log_archive_dirs: {values: ["backup:/tmp"]}
innodb_tmpdir: {values: [/tmp]}
lc_messages: &locale {values: [de_DE]}
lc_time_names: *locale
log_error_services: {values: [log_sink_internal]}
log_error_suppression_list: {values: [MY-010926]}
log_output: {values: [NONE, TABLE]}
mandatory_roles: {values: [reader]}
master_info_repository: {values: [FILE]}
max_connections: {cause: [too many connections]}
max_user_connections: {cause: [too many connections]}
offline_mode: {cause: [offline]}
optimizer_switch: {values: [derived_merge=off, "semijoin=off,materialization=off"]}
protocol_compression_algorithms: {values: [zstd, uncompressed], cause: [compression]}
read_only: {cause: [read-only]}
relay_log_info_repository: {values: [FILE]}
require_secure_transport: {cause: [insecure transport]}
server_id: {values: ["1"], cause: [server id]}
session_track_system_variables: {values: ["*", ""]}
slow_query_log_file: {values: [other-slow.log]}
sql_mode: {values: ["", "ANSI,NO_BACKSLASH_ESCAPES,PAD_CHAR_TO_FULL_LENGTH", TRADITIONAL]}
ssl_ca: *file
ssl_capath: *file
ssl_cert: *file
ssl_cipher: *cipher
ssl_crl: *file
ssl_crlpath: *file
ssl_key: *file
super_read_only: {undo: SET GLOBAL read_only = OFF, cause: [read-only]}
time_zone: {values: ["+13:00", "-08:00"]}
tls_ciphersuites: *suite
tls_version: *tls

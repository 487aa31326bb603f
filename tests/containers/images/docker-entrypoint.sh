#!/bin/bash
# Behaves as the stock MySQL image documents: it becomes the user mysql, and initialises an empty volume with a
# temporary server that listens on the usual socket.
set -euo pipefail
shopt -s nullglob
[ -z "${MYSQL_ROOT_PASSWORD_FILE-}" ] || { MYSQL_ROOT_PASSWORD=$(< "$MYSQL_ROOT_PASSWORD_FILE"); unset MYSQL_ROOT_PASSWORD_FILE; }
export MYSQL_ROOT_PASSWORD
if [ "$(id -u)" = 0 ]; then
    chown -R mysql /var/lib/mysql /var/run/mysqld/
    exec setpriv --reuid=mysql --regid=mysql --clear-groups "$0" "$@"
fi
if [ ! -d /var/lib/mysql/mysql ]; then
    "$@" --initialize-insecure
    "$@" --daemonize --skip-networking
    # The stock image loads the time zones, and logs that.
    mysql -uroot mysql << SQL
INSERT INTO time_zone (Use_leap_seconds) VALUES ('N');
SET sql_log_bin = 0;
ALTER USER root@localhost IDENTIFIED BY '$MYSQL_ROOT_PASSWORD';
CREATE USER root@'%' IDENTIFIED BY '$MYSQL_ROOT_PASSWORD';
GRANT ALL ON *.* TO root@'%' WITH GRANT OPTION;
SQL
    for file in /docker-entrypoint-initdb.d/*; do
        case $file in
            *.sh) . "$file" ;;
            *.sql) MYSQL_PWD=$MYSQL_ROOT_PASSWORD mysql -uroot < "$file" ;;
        esac
    done
    MYSQL_PWD=$MYSQL_ROOT_PASSWORD mysqladmin -uroot shutdown
fi
exec "$@"

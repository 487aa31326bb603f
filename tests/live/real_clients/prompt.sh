# A `mysql` session that is idle during all switchovers. Uses TLS, and exits at the first error.
{
    echo "SET @client = 'prompt', @n = 2; INSERT INTO writes (client, n) VALUES (@client, 1);"
    until [ -e stop ]; do sleep 0.2; done
    echo "INSERT INTO writes (client, n) VALUES (@client, @n); SELECT CONCAT('acknowledged ', @n);"
} | mysql --skip-reconnect --ssl-mode=REQUIRED --skip-column-names -h127.0.0.1 -P"$1" -uapp -papp-secret app

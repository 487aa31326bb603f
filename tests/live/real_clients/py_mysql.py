"""PyMySQL on one connection, with its default of autocommit=0. Logs in with the router's RSA key."""

import os
import sys
import time

import pymysql

db = pymysql.connect(
    host="127.0.0.1", port=int(sys.argv[1]), user="app", password="app-secret", database="app", ssl_disabled=True
)
cursor = db.cursor()
cursor.execute("SET @client = 'pymysql', @n = 0, time_zone = '+02:00'")
n = 0
while not os.path.exists("stop"):
    cursor.execute("SELECT @n, @@time_zone, @@autocommit")
    state = cursor.fetchone()
    assert state == (n, "+02:00", 0), f"session state changed after {n} writes: {state}"
    n += 1
    cursor.execute("INSERT INTO writes (client, n) VALUES (@client, %s)", (n,))
    time.sleep(0.01)
    db.commit()
    cursor.execute("SET @n = @n + 1")
    time.sleep(0.03)
print("acknowledged", n)

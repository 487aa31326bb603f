// Go's database/sql with prepared statements. Uses TLS.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"time"

	_ "github.com/go-sql-driver/mysql"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	const insertSQL = "INSERT INTO writes (client, n) VALUES (@client, ?)"
	ctx := context.Background()
	db := must(sql.Open("mysql", "app:app-secret@tcp(127.0.0.1:"+os.Args[1]+")/app?tls=skip-verify"))
	// The pool would silently retry on another connection. A Conn does not.
	conn := must(db.Conn(ctx))
	must(conn.ExecContext(ctx, "SET @client = 'go', time_zone = '+04:00'"))
	insert := must(conn.PrepareContext(ctx, insertSQL))
	n := 0
	for _, err := os.Stat("stop"); err != nil; _, err = os.Stat("stop") {
		must(insert.Exec(n + 1))
		time.Sleep(30 * time.Millisecond)
		tx := must(conn.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted}))
		must(tx.Exec(insertSQL, n+2))
		time.Sleep(10 * time.Millisecond)
		must(0, tx.Commit())
		n += 2
		var zone string
		must(0, conn.QueryRowContext(ctx, "SELECT @@time_zone").Scan(&zone))
		if zone != "+04:00" {
			panic("time_zone changed to " + zone)
		}
		time.Sleep(30 * time.Millisecond)
	}
	fmt.Println("acknowledged", n)
}

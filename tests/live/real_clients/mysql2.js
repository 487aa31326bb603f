// Node's mysql2 with prepared statements on one connection. Uses TLS.
const assert = require('node:assert');
const { existsSync } = require('node:fs');
const { setTimeout: sleep } = require('node:timers/promises');
const mysql = require('mysql2/promise');

async function main() {
  const db = await mysql.createConnection({
    host: '127.0.0.1', port: Number(process.argv[2]), user: 'app', password: 'app-secret', database: 'app',
    ssl: { rejectUnauthorized: false },
  });
  await db.query("SET @client = 'mysql2', @text = 'grüße 🐬', time_zone = '+03:00'");
  let n = 0;
  while (!existsSync('stop')) {
    const inTransaction = ++n % 2 === 0;
    if (inTransaction) await db.beginTransaction();
    await db.execute('INSERT INTO writes (client, n) VALUES (@client, ?)', [n]);
    await sleep(10);
    if (inTransaction) await db.commit();
    const [state] = await db.execute('SELECT @text AS text, @@time_zone AS zone');
    assert.deepEqual(state, [{ text: 'grüße 🐬', zone: '+03:00' }]);
    await sleep(30);
  }
  await db.end();
  console.log(`acknowledged ${n}`);
}

main();

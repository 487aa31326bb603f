<?php
// PHP's PDO with native prepared statements on one connection. Logs in with the router's RSA key.
$options = [PDO::ATTR_ERRMODE => PDO::ERRMODE_EXCEPTION, PDO::ATTR_EMULATE_PREPARES => false];
$db = new PDO("mysql:host=127.0.0.1;port=$argv[1];dbname=app;charset=utf8mb4", 'app', 'app-secret', $options);
$db->exec("SET @client = 'pdo', time_zone = '+01:00'");
$insert = $db->prepare('INSERT INTO writes (client, n) VALUES (@client, ?)');
$read = $db->prepare('SELECT @@time_zone, LAST_INSERT_ID()');
for ($n = 0; !file_exists('stop'); usleep(30000)) {
    if ($n % 2) {
        $db->beginTransaction();
    }
    $insert->bindValue(1, ++$n, PDO::PARAM_INT);
    $insert->execute();
    $id = (int) $db->lastInsertId();
    usleep(10000);
    if ($n % 2 == 0) {
        $db->commit();
    }
    $read->execute();
    $state = $read->fetchAll(PDO::FETCH_NUM);
    if ($state !== [['+01:00', $id]]) {
        throw new Exception('session state changed: ' . json_encode($state));
    }
}
echo "acknowledged $n\n";

/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!50503 SET character_set_client = utf8mb4 */;
CREATE TABLE `heartbeat` (
  `server_uuid` char(36) CHARACTER SET ascii COLLATE ascii_general_ci NOT NULL,
  `name` varchar(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_0900_ai_ci NOT NULL,
  `epoch` bigint unsigned NOT NULL,
  `sequence` bigint unsigned NOT NULL,
  `written_at` timestamp(6) NOT NULL COMMENT 'UTC clock of the server',
  PRIMARY KEY (`server_uuid`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `heartbeat` VALUES ('874eaef5-2c5f-481f-8410-276731f78f72','db1',3,28,'2027-01-09 17:43:57.674574');
INSERT INTO `heartbeat` VALUES ('c25e2f1f-dc5a-4a4d-b4df-b36c1681f700','db2',4,54,'2027-01-09 17:45:06.437330');
INSERT INTO `heartbeat` VALUES ('event-1','`app`.`retired`',1,0,'2027-01-09 17:43:27.813816');
INSERT INTO `heartbeat` VALUES ('marker-events','marker',0,0,'2027-01-09 17:44:18.857464');
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!50503 SET character_set_client = utf8mb4 */;
CREATE TABLE `local` (
  `id` tinyint NOT NULL,
  `written_at` timestamp(6) NOT NULL,
  PRIMARY KEY (`id`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci COMMENT='written unlogged by every server for itself';
/*!40101 SET character_set_client = @saved_cs_client */;

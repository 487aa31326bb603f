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
INSERT INTO `heartbeat` VALUES ('12bc59d1-ebf2-4eed-a58d-a0ac9c98fa8b','db2',4,51,'2027-01-09 17:45:14.118479');
INSERT INTO `heartbeat` VALUES ('217e4173-7e6e-4401-9256-76992cc89100','db1',3,27,'2027-01-09 17:44:03.148297');
INSERT INTO `heartbeat` VALUES ('event-1','`app`.`retired`',1,0,'2027-01-09 17:43:32.772524');
INSERT INTO `heartbeat` VALUES ('marker-events','marker',0,0,'2027-01-09 17:44:31.103959');
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!50503 SET character_set_client = utf8mb4 */;
CREATE TABLE `local` (
  `id` tinyint NOT NULL,
  `written_at` timestamp(6) NOT NULL,
  PRIMARY KEY (`id`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci COMMENT='written unlogged by every server for itself';
/*!40101 SET character_set_client = @saved_cs_client */;

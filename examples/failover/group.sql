CREATE SITE shop ENGINE quorum OPTIONS (members 'm1, m2, m3, m4', quorum 'cabinet', failures '1', election 'seer');
IMPORT FOREIGN SCHEMA shop LIMIT TO (users) FROM SERVER shop;

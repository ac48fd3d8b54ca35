-- Each transfer is whole, and none that was acknowledged is lost. A client can have one more.
SELECT count(*), bool_and(payer.n + payee.n = 2000),
    bool_and(payee.n - 1000 = (SELECT count(*) FROM receipts WHERE client = payer.id / 2)),
    bool_and(payee.n - 1000 - (:acknowledged)[payer.id / 2 + 1] IN (0, 1))
FROM accounts payer JOIN accounts payee ON payee.id = payer.id + 1 WHERE payer.id % 2 = 0;
-- No lock is left.
UPDATE accounts SET n = n;
VERIFY;

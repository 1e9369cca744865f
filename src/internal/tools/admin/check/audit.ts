/** The rule of the audit trail: a purge finds each record that names a server. */
import { AuditRecords, indexKey } from "../../../store/monitoring/auditRows.ts"
import { hasKey, rule } from "./rule.ts"

export const AUDIT_RULES = [
  rule(AuditRecords, (tx, { expect, key: [number], value: { server } }) => {
    if (server === undefined) return undefined
    const problem = `audit record ${number} is not indexed by its server, so a purge does not find it`
    return expect(hasKey(tx, indexKey(tx, server, number)), "missing", problem)
  })
]

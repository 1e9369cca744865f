/**
 * The rule of `Admin.tenants.check` for the audit trail: a record that names a server is indexed by that server. A
 * purge erases the server's id from the trail through this index, and would miss any other record.
 */
import { AuditRecords, indexKey } from "../../../store/monitoring/auditRows.ts"
import { hasKey, rule } from "./rule.ts"

export const AUDIT_RULES = [
  rule(AuditRecords, (tx, { expect, key: [number], value: { server } }) => {
    if (server === undefined) return undefined
    const problem = `audit record ${number} is not listed under its server, so a purge leaves the server's id in it`
    return expect(hasKey(tx, indexKey(tx, server, number)), "missing", problem)
  })
]

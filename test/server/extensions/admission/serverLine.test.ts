/** Tests the line of the calls to one server alone, because a burst of this size would be slow with real calls. */
import { assert } from "@effect/vitest"
import { Schema } from "effect"
import { TransientMap } from "../../../../src/internal/base/collections/transientMap.ts"
import { PermitPool } from "../../../../src/internal/base/scheduling/permitPool.ts"
import { compileDefinition } from "../../../../src/internal/server/definition/declarations/compile.ts"
import { Applicant } from "../../../../src/internal/server/extensions/admission/applicant.ts"
import { CALL_POLICY, HostLoad } from "../../../../src/internal/server/extensions/admission/hostLoad.ts"
import { type LineGroup, ServerLine } from "../../../../src/internal/server/extensions/admission/serverLine.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { race } from "../../../support/races.ts"
import { serverKeys } from "../../support.ts"

race("a long line of calls that end as soon as they are admitted does not overflow the stack", function*() {
  const now = () => 0
  const [host, tenant] = [new HostLoad(now), yield* CurrentTenant]
  const group: LineGroup = {
    process: { pool: new PermitPool(CALL_POLICY, now), now, store: undefined },
    tenant,
    definition: compileDefinition("Shop", { state: Schema.Int, messages: {} }),
    lines: new TransientMap(),
    queuedLines: new Set(),
    waitingCount: 0,
    isReviewing: false,
    hosts: [host],
    hostOf: () => host
  }
  const line = new ServerLine(group, yield* serverKeys(["busy"], "Shop"))
  const calls = Array.from({ length: 10_000 }, () => new Applicant(tenant, "call", 5_000, false))
  for (const call of calls) {
    line.join(call)
    call.wake = () => call.ticket!.abandon()
  }
  assert.isTrue(line.hasWaiters)
  calls[0]!.ticket!.release()
  assert.isTrue(calls.every(({ ticket }) => ticket !== undefined))
})

/**
 * Sees to it that a server's lost calls of workflows are failed (`storage/rows/openCalls.ts`), or their executions
 * would wait for ever. The process that has ended the server does that at once. In case it crashes first, every process
 * with a worker of workflows also looks for such servers.
 *
 * Owner: the tenant layer.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../../BackendError.ts"
import { retryUntilSuccess } from "../../../base/background/backgroundLoop.ts"
import * as Table from "../../../store/table/table.ts"
import { addIdleCheck } from "../../../store/tenant/idleChecks.ts"
import { CurrentTenantStarter } from "../../../store/tenant/lifetime.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { startSweeper } from "../../../store/tenant/sweeper.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import { failLostCalls, Losses } from "../../storage/rows/openCalls.ts"

const LOOP = { component: "replies", name: "the failing of the calls to a killed or terminated server" } as const

/** A poll reads only if the tenant has had a commit since the last one. */
const POLL_MILLIS = 60_000

const SERVERS_PER_PASS = 100

/** Runs `failLostCalls` in the background. */
export const requestFailure = (tenant: TenantRuntime, keys: ServerKeys): void =>
  tenant.tasks.requestUnsafe(
    `lost calls ${keys.prefixString}`,
    retryUntilSuccess(LOOP, failLostCalls(tenant, keys)),
    tenant.context
  )

const listServers = (tenant: TenantRuntime): Effect.Effect<ReadonlyArray<ServerKeys>, BackendError> =>
  Effect.map(
    runTransaction(tenant, (tx) => Losses.in(tx.prefix, []).range(tx, { limit: SERVERS_PER_PASS, snapshot: true })),
    (rows) =>
      rows.filter(Table.isIntact).map(({ key: [name, tuid] }) =>
        new ServerKeys(tenant.prefix, tuid, { name, hosted: false })
      )
  )

/** Returns the time of the next pass. */
const runPass = Effect.fnUntraced(function*(tenant: TenantRuntime): Effect.fn.Return<number, BackendError> {
  const servers = yield* listServers(tenant)
  for (const keys of servers) yield* failLostCalls(tenant, keys)
  return servers.length < SERVERS_PER_PASS ? Infinity : -Infinity
})

const start = (tenant: TenantRuntime): Effect.Effect<void, never, Scope.Scope> => {
  const pass = () => runPass(tenant)
  // Whoever waits until all is idle may have a clock that never reaches the next poll, so the check does the work.
  return Effect.andThen(
    addIdleCheck(tenant, Effect.as(pass(), []), pass),
    startSweeper(tenant, { ...LOOP, firstPollMillis: POLL_MILLIS, pollMillis: POLL_MILLIS, pass })
  )
}

/** Starts the tenant layer's search for lost calls, unless it is already running. */
export const ensureLostCallsFail = ({ services }: TenantRuntime): void =>
  Context.get(services, CurrentTenantStarter)?.(start, start)

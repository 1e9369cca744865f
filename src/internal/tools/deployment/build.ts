/**
 * Finds out which code an application's layer contains, so that `Deployment.check` can compare it with the stored data.
 * It builds the layer in a _dry run_, in which hosts, workers and workflows register themselves instead of starting.
 * The layer gets a read-only view of the current tenant, so the check cannot change a live store.
 *
 * Owner: the scope of the check. The dry run has its own memo map, so it shares no component with a running application.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Scope from "effect/Scope"
import { WorkflowEngine } from "effect/workflow/WorkflowEngine"
import { Backend, type DriverTransaction } from "../../../Backend.ts"
import { InvalidArgument } from "../../../BackendError.ts"
import * as Tenant from "../../../Tenant.ts"
import { removedError } from "../../backend/shared/errors.ts"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { CurrentDryRun } from "../../base/runtime/dryRun.ts"
import { CurrentTenant, type TenantRuntime } from "../../store/tenant/service.ts"
import { rejection } from "../../store/transaction/failures/failures.ts"
import { replaceQueueFactory } from "./queues.ts"
import { InvalidLayer } from "./report.ts"

/** Number of yields in which forked fibers can register, such as the worker of a `DurableQueue`. */
const FORK_YIELDS = 10

/** The reason is not `ReadOnly`, because the workflow engine would wait for the store to become writable. */
const refuseWrite = Effect.failSync(() =>
  rejection(
    new InvalidArgument({
      message: "your code tried to write during a deployment check. Nothing was written. Remove start-up code that " +
        "writes or sends messages from the layer that you pass to the check"
    })
  )
)

const readOnlyTransaction = (driver: DriverTransaction): DriverTransaction => ({
  readVersion: Effect.suspend(() => driver.readVersion),
  get: (key) => driver.get(key),
  getRange: (begin, end, options) => driver.getRange(begin, end, options),
  commit: (request, onPreCommit) => request.mutations.length > 0 ? refuseWrite : driver.commit(request, onPreCommit),
  close: () => driver.close()
})

const readOnlyBackend = ({ backend }: TenantRuntime): Backend["Service"] => ({
  ...backend,
  processId: globalThis.crypto.getRandomValues(new Uint8Array(16)),
  commitCanBeUnknown: false,
  advanceVersion: undefined,
  begin: Effect.map(backend.begin, readOnlyTransaction),
  directory: {
    // Opening a directory that does not exist would create it.
    open: (path) =>
      Effect.filterOrFail(backend.directory.find(path), (prefix) => prefix !== undefined, () => removedError()),
    find: backend.directory.find,
    remove: () => refuseWrite
  }
})

const buildFailure = (failure: Cause.Cause<unknown>) => {
  const cause = Cause.squash(failure)
  const problem = formatThrownMessage(cause)
  const remedy = problem.includes(WorkflowEngine.key) ? ". Provide DgenWorkflow.layer() in the layer to check" : ""
  return new InvalidLayer({ message: `the layer cannot be built for the check: ${problem}${remedy}`, cause })
}

/** Returns what the layer has registered, with the read-only tenant. Its services stay open until the scope closes. */
export const buildDryRun = Effect.fnUntraced(function*<A, E, R>(layer: Layer.Layer<A, E, R>) {
  const current = yield* CurrentTenant
  const memoMap = yield* Layer.makeMemoMap
  const scope = yield* Scope.Scope
  const store = Layer.provideMerge(Tenant.layer(current.path), Layer.succeed(Backend, readOnlyBackend(current)))
  const services = yield* Layer.buildWithMemoMap(store, memoMap, scope)
  const dryRun = { tenant: Context.get(services, CurrentTenant), registered: new Map<string, Set<unknown>>() }
  yield* replaceQueueFactory(memoMap, scope).pipe(
    Effect.andThen(() => Layer.buildWithMemoMap(layer, memoMap, scope)),
    Effect.provideContext(Context.add(services, CurrentDryRun, dryRun)),
    Effect.catchCause(buildFailure)
  )
  yield* Effect.replicateEffect(Effect.yieldNow, FORK_YIELDS, { discard: true })
  if (dryRun.registered.size > 0) return dryRun
  return yield* new InvalidLayer({
    message:
      "the layer registers nothing. Pass the layer of the application's hosts, workers, workflows and projections"
  })
})

/**
 * Makes an engine refuse callers that have another `Tenant`. A caller in tenant B would otherwise silently start and
 * read the executions of the engine's tenant A.
 *
 * A running workflow may provide another tenant to a part of its code, such as an activity. Its own steps still belong
 * to the engine that runs it, so its activities, timers, races and waits for signals are not refused.
 */
import * as Effect from "effect/Effect"
import * as WorkflowEngine from "effect/workflow/WorkflowEngine"
import { RACE_PREFIX } from "../../base/platform/effectInternals.ts"
import { refuseOtherTenant } from "../../store/tenant/otherTenant.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { withFrame } from "../run/runState.ts"
import type { Address } from "../storage/layout.ts"
import { addressOf, type Engine, ownFrame } from "./recordedOperations.ts"

type Service = WorkflowEngine.WorkflowEngine["Service"]

/** Dies if the caller has another tenant than the engine's. */
export const requireOwnTenant = (tenant: TenantRuntime): Effect.Effect<void> =>
  refuseOtherTenant(
    "DgenWorkflow.layer",
    tenant,
    "provide it together with its engine, as in Layer.provideMerge(DgenWorkflow.layer(), Tenant.layer(path))"
  )

/** Returns `service` with a check of the tenant in each operation, except the steps of the caller's own run. */
export const onlyInOwnTenant = (engine: Engine, service: Service): Service => {
  const check = requireOwnTenant(engine.tenant)
  const checkUnlessOwnRun = (address: Address) =>
    withFrame((frame) => ownFrame(engine, frame, address) === undefined ? check : Effect.void)
  return {
    activityExecute: service.activityExecute,
    register: (workflow, run) => Effect.andThen(check, service.register(workflow, run)),
    execute: (workflow, options) => Effect.andThen(check, service.execute(workflow, options)),
    poll: (workflow, id) => Effect.andThen(check, service.poll(workflow, id)),
    interrupt: (workflow, id) => Effect.andThen(check, service.interrupt(workflow, id)),
    interruptUnsafe: (workflow, id) => Effect.andThen(check, service.interruptUnsafe(workflow, id)),
    resume: (workflow, id) => Effect.andThen(check, service.resume(workflow, id)),
    deferredResult: (deferred) =>
      Effect.andThen(
        Effect.flatMap(WorkflowEngine.WorkflowInstance, (instance) => checkUnlessOwnRun(addressOf(instance))),
        service.deferredResult(deferred)
      ),
    scheduleClock: (workflow, options) =>
      Effect.andThen(
        checkUnlessOwnRun({ workflow: workflow._tag, id: options.executionId }),
        service.scheduleClock(workflow, options)
      ),
    deferredDone: (deferred, options) => {
      // A race stores its winner in a deferred. Any other signal may be meant for the other tenant's execution with this id.
      const address = { workflow: options.workflowName, id: options.executionId }
      const isRace = options.deferredName.startsWith(RACE_PREFIX)
      return Effect.andThen(isRace ? checkUnlessOwnRun(address) : check, service.deferredDone(deferred, options))
    }
  }
}

/**
 * Makes an engine refuse callers that have another tenant, because their workflows and executions would silently be
 * those of the engine's tenant. An activity can be given any tenant, so the steps of a run are never refused.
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

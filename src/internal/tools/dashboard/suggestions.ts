/**
 * Adds the closest existing name to a 404, but only if `authorize` allows the requester to read that name. Otherwise a
 * dashboard user could learn the ids of other people's servers by requesting misspelt ones.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { formatSuggestion } from "../../base/diagnostics/closestNames.ts"
import { parseElement } from "../admin/display/tupleSyntax.ts"
import { ownerOf } from "../admin/jobs/jobTypes.ts"
import { toElementRow } from "../admin/problems/problem.ts"
import { type Access, type AccessPolicy, RequestError, type Subject } from "./api/authorization.ts"
import { readSubject, type RunContext, type Target } from "./api/endpoint.ts"
import { mayOpen } from "./api/subjects.ts"
import type { QueryOperation } from "./api/types.ts"

type Kind = NonNullable<RequestError["suggestions"]>["kind"]

/** Returns the read access that a requester needs to see the suggested `name`. */
const toReadAccess = (access: Access, kind: Kind, name: any): Access => {
  const { definition, job, tuid, workflow } = access
  const read = (operation: QueryOperation, target?: Target): Access => ({
    ...access,
    ...readSubject(operation, { definition, tuid, job, workflow, ...target })
  })
  const byKind: Record<Kind, () => Access> = {
    "definition": () => read(tuid === undefined ? "servers.list" : "servers.get", { definition: name }),
    "server": () => read("servers.get", { tuid: name }),
    "dead letter": () => read("deadLetters.list", { deadLetter: name }),
    "projection": () => read("projections.get", { projection: name }),
    "timer": () => read("servers.timers"),
    "index": () => read("indexes.list", { index: { name: name[0], version: name[1] } }),
    "job type": () => read("jobs.list", { job: { type: name, id: undefined } }),
    "job": () => read("jobs.get", { job: job && { type: job.type, id: name } }),
    "schedule": () => read("schedules.list", { schedule: name }),
    "workflow": () => read("workflows.list", { workflow: { name, id: undefined } }),
    "execution": () => read("workflows.get", { workflow: workflow && { ...workflow, id: name } }),
    "step": () => read("workflows.steps"),
    "tenant": () => ({ ...read("page"), tenant: name })
  }
  return byKind[kind]()
}

/** A job type or a job can also name a definition, a workflow or an execution, which the requester must be able to read. */
const maySuggest = (policy: AccessPolicy, access: Access, kind: Kind, name: Tuple.Element): Effect.Effect<boolean> => {
  const read = toReadAccess(access, kind, name)
  const owner = read.job && kind !== "schedule" ? ownerOf(read.job.type, read.job.id) : undefined
  return Effect.flatMap(policy.authorize(read), (isAuthorized) => {
    if (isAuthorized !== true) return Effect.succeed(false)
    if (owner === undefined) return Effect.succeed(true)
    if (owner._tag === "Definition") {
      return maySuggest(policy, { ...read, job: undefined }, "definition", owner.definition)
    }
    const ofWorkflow = { ...read, job: undefined, workflow: { name: owner.workflow, id: undefined } }
    return owner._tag === "Workflow"
      ? maySuggest(policy, ofWorkflow, "workflow", owner.workflow)
      : maySuggest(policy, ofWorkflow, "execution", owner.id)
  })
}

const SEARCH_MILLIS = 2_000

/** Returns the first name that is allowed, or no name if none is found within `SEARCH_MILLIS`. */
const firstAllowed = (names: ReadonlyArray<string>, isAllowed: (name: string) => Effect.Effect<boolean>) =>
  Effect.findFirst(names, isAllowed).pipe(
    Effect.timeoutOption(SEARCH_MILLIS),
    Effect.map((found) => Option.toArray(Option.flatten(found)))
  )

/**
 * Keeps the first suggested job that the requester may read. That includes access to the server that requested the job
 * and to the one that receives its outcome, which are looked up in the store.
 */
export const withoutDeniedJobs = Effect.fnUntraced(
  function*(context: RunContext, { job }: Subject, error: RequestError) {
    const { message, status, suggestions } = error
    if (job === undefined || suggestions?.kind !== "job") return error
    const type = toElementRow(job.type)
    const names = yield* firstAllowed(
      suggestions.names,
      (text) => mayOpen(context, { _tag: "NamedJob", type, id: { text, json: undefined } })
    )
    return new RequestError({ status, message, suggestions: { kind: "job", names } })
  }
)

/** Runs an authorized operation. If it fails with a 404, adds the first suggestion that the requester may read. */
export const withSuggestion = <A>(
  policy: AccessPolicy,
  access: Access,
  operation: Effect.Effect<A, RequestError>
): Effect.Effect<A, RequestError> =>
  Effect.catch(
    operation,
    Effect.fnUntraced(function*(error) {
      const { message, status, suggestions } = error
      if (suggestions === undefined) return yield* error
      const names = yield* firstAllowed(suggestions.names, (text) =>
        Result.match(parseElement(text), {
          onFailure: () => Effect.succeed(false),
          onSuccess: (name) => maySuggest(policy, access, suggestions.kind, name)
        }))
      return yield* new RequestError({ status, message: message + formatSuggestion(names) })
    })
  )

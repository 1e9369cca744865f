/**
 * Adds the closest existing name to a 404, but only if `authorize` allows the requester to read that name. Otherwise a
 * dashboard user could learn the names of denied definitions and types by requesting misspelt ones.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { formatSuggestion } from "../../base/diagnostics/closestNames.ts"
import { parseElement } from "../admin/display/tupleSyntax.ts"
import { ownerOf } from "../admin/jobs/jobTypes.ts"
import type { NameNotFound } from "../admin/operation/errors.ts"
import { type Access, type AccessPolicy, RequestError } from "./api/authorization.ts"
import { readSubject, type Target } from "./api/endpoint.ts"
import type { QueryOperation } from "./api/types.ts"

type Kind = NameNotFound["kind"]

/** Returns the read access that a requester needs to see the suggested `name`. The other kinds have no suggestions. */
const toReadAccess = (access: Access, kind: Kind, name: any): Access | undefined => {
  const { definition, job, tuid, workflow } = access
  const read = (operation: QueryOperation, target?: Target): Access => ({
    ...access,
    ...readSubject(operation, { definition, tuid, job, workflow, ...target })
  })
  const byKind: Partial<Record<Kind, () => Access>> = {
    "definition": () => read(tuid === undefined ? "servers.list" : "servers.get", { definition: name }),
    "projection": () => read("projections.get", { projection: name }),
    "index": () => read("indexes.list", { index: { name: name[0], version: name[1] } }),
    "job type": () => read("jobs.list", { job: { type: name, id: undefined } }),
    "workflow": () => read("workflows.list", { workflow: { name, id: undefined } }),
    "step": () => read("workflows.steps")
  }
  return byKind[kind]?.()
}

/** A job type can also name a definition or a workflow, which the requester must be able to read. */
const maySuggest = Effect.fnUntraced(
  function*(policy: AccessPolicy, access: Access, kind: Kind, name: Tuple.Element): Effect.fn.Return<boolean> {
    const read = toReadAccess(access, kind, name)
    if (read === undefined || (yield* policy.authorize(read)) !== true) return false
    const owner = read.job && ownerOf(read.job.type)
    if (owner === undefined) return true
    const ofOwner = { ...read, job: undefined }
    return yield* owner._tag === "Definition"
      ? maySuggest(policy, ofOwner, "definition", owner.definition)
      : maySuggest(policy, ofOwner, "workflow", owner.workflow)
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
      const allowed = yield* Effect.findFirst(suggestions.names, (text) =>
        Result.match(parseElement(text), {
          onFailure: () => Effect.succeed(false),
          onSuccess: (name) => maySuggest(policy, access, suggestions.kind, name)
        }))
      return yield* new RequestError({ status, message: message + formatSuggestion(Option.toArray(allowed)) })
    })
  )

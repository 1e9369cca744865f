/** Adds the closest existing name to a 404, but only if `authorize` allows the requester to read that name. */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { formatSuggestion } from "../../diagnostics/closestNames.ts"
import { parseElement } from "../admin/tupleSyntax.ts"
import { type Access, type AccessPolicy, RequestError } from "./api/authorization.ts"

type Kind = NonNullable<RequestError["suggestions"]>["kind"]

/** Returns the read access that a requester needs to see the suggested `name`. */
const toReadAccess = (access: Access, kind: Kind, name: Tuple.Element): Access => {
  const read = {
    ...access,
    isWrite: false,
    tag: undefined,
    deadLetter: undefined,
    message: undefined,
    projection: undefined,
    index: undefined,
    schedule: undefined
  }
  switch (kind) {
    case "definition":
      return {
        ...read,
        operation: access.tuid === undefined ? "servers.list" : "servers.get",
        definition: name as string
      }
    case "server":
      return { ...read, operation: "servers.get", tuid: name as Tuple.Tuple }
    case "dead letter":
      return { ...read, operation: "servers.get", deadLetter: name as string }
    case "projection":
      return { ...read, operation: "projections.get", projection: name as string }
    case "timer":
      return { ...read, operation: "servers.get" }
    case "index":
      return { ...read, operation: "indexes.list", index: { name: (name as any)[0], version: (name as any)[1] } }
    case "job type":
      return { ...read, operation: "jobs", job: { type: name, id: undefined } }
    case "job":
      return { ...read, operation: "jobs", job: access.job && { type: access.job.type, id: name } }
    case "schedule":
      return { ...read, operation: "schedules", schedule: name as string }
    case "workflow":
      return { ...read, operation: "workflows", workflow: { name: name as string, id: undefined } }
    case "execution":
      return {
        ...read,
        operation: "workflows",
        workflow: access.workflow && { ...access.workflow, id: name as string }
      }
    case "tenant":
      return { ...read, operation: "page", tenant: name as ReadonlyArray<string> }
  }
}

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
      for (const text of suggestions.names) {
        const name = parseElement(text)
        if (
          Result.isSuccess(name) &&
          (yield* policy.authorize(toReadAccess(access, suggestions.kind, name.success))) === true
        ) {
          return yield* new RequestError({ status, message: message + formatSuggestion([text]) })
        }
      }
      return yield* error
    })
  )

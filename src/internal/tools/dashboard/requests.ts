/**
 * Parses a request into a query or a mutation, exactly once. `toSubject` derives the input of `authorize` from the
 * parsed value, and the operation receives only that value. The authorized operation and the executed operation
 * therefore cannot differ.
 */
import * as Effect from "effect/Effect"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import { STATES } from "../../jobs/definition/layout.ts"
import { validateTuid } from "../../server/storage/layout.ts"
import { parseElement } from "../admin/tupleSyntax.ts"
import type { QueryOperation, ServerList } from "./apiTypes.ts"
import { RequestError, type Subject } from "./authorization.ts"

/** The body of a mutation of a server or its dead letters. */
const ServerMutationBody = Schema.Union([
  Schema.Struct({
    operation: Schema.Literals(["requeue", "remove"]),
    definition: Schema.String,
    tuid: Schema.String,
    id: Schema.String
  }),
  Schema.Struct({
    operation: Schema.Literals(["requeue", "remove"]),
    definition: Schema.String,
    tuid: Schema.String,
    all: Schema.Literal(true)
  }),
  Schema.Struct({ operation: Schema.Literals(["unlock", "kill"]), definition: Schema.String, tuid: Schema.String }),
  Schema.Struct({
    operation: Schema.Literal("cast"),
    definition: Schema.String,
    tuid: Schema.String,
    tag: Schema.String,
    payload: Schema.optionalKey(Schema.Unknown)
  })
])

/** The body of a mutation of jobs, a job type or a schedule. */
const JobMutationBody = Schema.Union([
  Schema.Struct({ operation: Schema.Literals(["requeue-job", "remove-job"]), type: Schema.String, id: Schema.String }),
  Schema.Struct({
    operation: Schema.Literals(["requeue-job", "remove-job"]),
    type: Schema.String,
    state: Schema.Literals(STATES)
  }),
  Schema.Struct({ operation: Schema.Literals(["pause", "resume"]), type: Schema.String }),
  Schema.Struct({
    operation: Schema.Literals(["pause-schedule", "resume-schedule", "reset-schedule", "run-schedule"]),
    type: Schema.String,
    name: Schema.String
  })
])

export type ServerMutation = typeof ServerMutationBody.Type & { readonly parsedTuid: Tuple.Tuple }
export type JobMutation = typeof JobMutationBody.Type & {
  readonly jobType: Tuple.Element
  readonly jobId: Tuple.Element | undefined
}

// Unknown properties are rejected, because an ignored property might have been meant to narrow a deletion.
const decodeServerMutation = Schema.decodeUnknownResult(ServerMutationBody, { onExcessProperty: "error" })
const decodeJobMutation = Schema.decodeUnknownResult(JobMutationBody, { onExcessProperty: "error" })

const badRequest = (message: string) => new RequestError({ status: 400, message })

const parseTuidField = (text: string): Effect.Effect<Tuple.Tuple, RequestError> =>
  Effect.flatMap(parseElementField("tuid", text), (tuid) => {
    const problem = validateTuid(tuid)
    return problem === undefined
      ? Effect.succeed(tuid as Tuple.Tuple)
      : Effect.fail(badRequest(`"tuid" is invalid: ${problem}`))
  })

/**
 * Parses a tuple element. Packing and unpacking it normalizes equivalent spellings, such as `0.5` and `double(0.5)`.
 */
const parseElementField = (name: string, text: string): Effect.Effect<Tuple.Element, RequestError> =>
  parseElement(text).pipe(
    Result.flatMap((element) => Result.mapError(Tuple.packResult([element]), ({ message }) => message)),
    Result.mapBoth({
      onSuccess: (packed) => Tuple.unpack(packed)[0] as Tuple.Element,
      onFailure: (problem) => badRequest(`"${name}" is invalid: ${problem}`)
    }),
    Effect.fromResult
  )

/** Lists the servers of one definition, or all servers. */
export interface ServersQuery {
  readonly operation: "servers"
  readonly definition: string | undefined
  readonly prefix: string | undefined
  readonly stuck: boolean
  readonly cursor: string | undefined
}

export interface ServerQuery {
  readonly operation: "server"
  readonly definition: string
  readonly parsedTuid: Tuple.Tuple
  readonly cursors: Readonly<Record<ServerList, string | undefined>>
}

/** Lists the jobs of `jobType`, or all job types if it is `undefined`. */
export interface JobsQuery {
  readonly operation: "jobs"
  readonly jobType: Tuple.Element | undefined
  readonly state: string | undefined
  readonly cursor: string | undefined
}

export type Query = { readonly operation: "overview" | "schedules" } | ServersQuery | ServerQuery | JobsQuery

/** Parses the query parameters of a route. Unused and repeated parameters are ignored. */
export const parseQuery = Effect.fnUntraced(function*(
  operation: Exclude<QueryOperation, "page">,
  { url }: HttpServerRequest
): Effect.fn.Return<Query, RequestError> {
  const params = new URLSearchParams(url.includes("?") ? url.slice(url.indexOf("?")) : "")
  const param = (name: string) => params.get(name) || undefined
  const [definition, tuid, type, cursor] = ["definition", "tuid", "type", "cursor"].map(param)
  switch (operation) {
    case "servers":
      return { operation, definition, prefix: param("prefix"), stuck: param("stuck") === "1", cursor }
    case "server": {
      if (definition === undefined || tuid === undefined) {
        return yield* badRequest("The parameters \"definition\" and \"tuid\" are required.")
      }
      const cursors = { queue: param("queue"), dead: param("dead"), timers: param("timers") }
      return { operation, definition, parsedTuid: yield* parseTuidField(tuid), cursors }
    }
    case "jobs":
      return { operation, jobType: type && (yield* parseElementField("type", type)), state: param("state"), cursor }
    default:
      return { operation }
  }
})

/** Parses the body of a mutation. */
export const parseMutation = Effect.fnUntraced(
  function*(body: unknown): Effect.fn.Return<ServerMutation | JobMutation, RequestError> {
    const serverBody = Result.getOrUndefined(decodeServerMutation(body))
    if (serverBody !== undefined) return { ...serverBody, parsedTuid: yield* parseTuidField(serverBody.tuid) }
    const jobBody = Result.getOrUndefined(decodeJobMutation(body))
    if (jobBody === undefined) return yield* badRequest("The body is not a valid operation.")
    const jobId = "id" in jobBody && jobBody.id !== undefined ? yield* parseElementField("id", jobBody.id) : undefined
    return { ...jobBody, jobType: yield* parseElementField("type", jobBody.type), jobId }
  }
)

/** The input of `authorize` for a request for the HTML page. `toSubject` uses its fields as defaults. */
export const PAGE_SUBJECT: Subject = {
  operation: "page",
  isWrite: false,
  definition: undefined,
  tuid: undefined,
  tag: undefined,
  deadLetter: undefined,
  job: undefined,
  schedule: undefined
}

/** Returns the subject that `authorize` receives for a query or mutation. */
export const toSubject = (parsed: Query | ServerMutation | JobMutation): Subject => {
  const read = { ...PAGE_SUBJECT, operation: parsed.operation }
  const write = { ...read, isWrite: true }
  switch (parsed.operation) {
    case "overview":
    case "schedules":
      return read
    case "servers":
      return { ...read, definition: parsed.definition }
    case "server":
      return { ...read, definition: parsed.definition, tuid: parsed.parsedTuid }
    case "jobs":
      return parsed.jobType === undefined ? read : { ...read, job: { type: parsed.jobType, id: undefined } }
    case "requeue":
    case "remove":
      return {
        ...write,
        definition: parsed.definition,
        tuid: parsed.parsedTuid,
        deadLetter: "id" in parsed ? parsed.id : undefined
      }
    case "unlock":
    case "kill":
      return { ...write, definition: parsed.definition, tuid: parsed.parsedTuid }
    case "cast":
      return { ...write, definition: parsed.definition, tuid: parsed.parsedTuid, tag: parsed.tag }
    default:
      return {
        ...write,
        job: { type: parsed.jobType, id: parsed.jobId },
        schedule: "name" in parsed ? parsed.name : undefined
      }
  }
}

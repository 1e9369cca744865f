/**
 * The authorization and CSRF checks that every dashboard request passes before the store is read.
 *
 * 1. A request gets no data and no validation error unless `authorize` accepts it. With a `Session`, the static files
 *    are public, because the page itself performs the sign-in.
 * 2. A cross-origin request is refused, whatever credentials it carries. If the allowed hosts are configured, the
 *    `Host` header must be one of them, which prevents DNS rebinding.
 * 3. A POST, and so every write, must carry a custom header, which neither an HTML form nor a cross-origin script can send.
 * 4. With `readOnly`, every write is refused, regardless of the controls that the page shows.
 */
import * as Effect from "effect/Effect"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as Schema from "effect/Schema"
import { isCrossOrigin, requestHost } from "../../../adapters/proxy/server/origins.ts"
import { runInChildFiber, suspendUserEffect } from "../../../base/telemetry/defects.ts"
import { logError } from "../../../base/telemetry/logging.ts"
import type { Operator } from "../../admin/audit/auditedMutation.ts"
import { Wording } from "../../admin/display/wording.ts"
import type { Operation } from "./types.ts"

/**
 * The input of `authorize`: the `request`, the path of the `tenant`, whether the request `isWrite`, and the `operation` of
 * a write.
 *
 * A read has no `operation`, so `authorize` decides all reads together. A user who may read sees all data of the tenant
 * except redacted values, and also the processes and the database sessions of the whole store. Admit only your own
 * staff, and never customers.
 *
 * The input names no server, job or execution. A function that looks for any other field, such as `tuid` or `type`, denies the
 * request, which is logged. So does one that lists or copies the fields, as `{ ...access }` does: read them by name.
 *
 * The page offers only the writes that the user may make. To find those, it calls `authorize` once for each operation, when it
 * opens, every 30 seconds and after each change. So a call with `isWrite` does not mean that the user has attempted a write.
 *
 * The operation of a write is known only once its body has been read. Before the dashboard reports a malformed
 * request, or reads more than 64 KiB of a body, it therefore calls `authorize` as for a read.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type Access<Request = HttpServerRequest> =
  & { readonly tenant: ReadonlyArray<string>; readonly request: Request }
  & (
    | { readonly isWrite: false; readonly operation: undefined }
    | { readonly isWrite: true; readonly operation: Operation }
  )

/** The access rules of one dashboard. */
export interface AccessPolicy {
  readonly authorize: (access: Access) => Effect.Effect<boolean>
  /** Returns who sends a mutation, for the audit trail. There is no `user` unless the requester is signed in. */
  readonly identify: (request: HttpServerRequest) => Effect.Effect<Operator, RequestError>
  /** The allowed values of the `Host` header. `undefined` if the application's HTTP server validates it. */
  readonly hosts: ReadonlySet<string> | undefined
  readonly readOnly: boolean
}

/** A failed request, with its HTTP status and a message for the user. */
export class RequestError
  extends Schema.TaggedError<RequestError>("effect-dgen/Dashboard/RequestError")("RequestError", {
    status: Schema.Int,
    message: Schema.String,
    /** What the page needs to know of a failure of `Admin`, so that it never has to read the message. */
    refusal: Schema.optionalKey(Schema.Struct({
      /** The option that was refused. */
      option: Schema.optionalKey(Schema.String),
      /** The kind of the object that was not found, as in `NameNotFound`. */
      missingKind: Schema.optionalKey(Schema.String),
      /** Whether the stored row of the object is damaged. */
      isDamaged: Schema.Boolean,
      /** The message as data. */
      parts: Schema.optional(Schema.instanceOf(Wording))
    }))
  })
{}

export const DENIED = new RequestError({
  status: 401,
  message: "You are not authorized for this operation, or your session has ended."
})

const refuse = (status: number, message: string) => Effect.fail(new RequestError({ status, message }))

/** The header that every write must carry, and its value. Neither an HTML form nor a cross-origin script can send it. */
const WRITE_HEADER = "x-effect-dgen"
const WRITE_VALUE = "dashboard"

type RequestKind = "page" | "GET" | "POST"

/** Checks a request's host, origin and write header. */
export const checkOrigin = (
  { hosts }: AccessPolicy,
  request: HttpServerRequest,
  kind: RequestKind
): Effect.Effect<void, RequestError> => {
  if (hosts !== undefined && !hosts.has(requestHost(request) ?? "")) {
    return refuse(403, "This host name is not allowed. Open the URL that the CLI printed, or add the name to `hosts`.")
  }
  // Following a link to the page is safe: it changes nothing, and only an authorized user sees data.
  const { origin, "sec-fetch-mode": mode } = request.headers
  const isLink = kind === "page" && mode === "navigate" && origin === undefined
  if (!isLink && isCrossOrigin(request)) {
    return refuse(403, "Cross-origin requests are not allowed. A proxy must pass on the Host header, with its port.")
  }
  if (kind === "POST" && request.headers[WRITE_HEADER] !== WRITE_VALUE) {
    return refuse(403, `A POST request requires the header ${WRITE_HEADER}: ${WRITE_VALUE}.`)
  }
  return Effect.void
}

/** Runs a function of the application. A failure or defect is logged and denies the request. */
export const denyOnFailure = <A, E, R>(
  option: "authorize" | "identify",
  effect: Effect.Effect<A, E, R>
): Effect.Effect<A, RequestError, R> =>
  Effect.catchCause(runInChildFiber(effect), (cause) => {
    const message = `the dashboard's ${option} function failed, so the request was denied`
    return Effect.andThen(logError(message, cause), Effect.fail(DENIED))
  })

/** Returns whether a key could be a field that names an object. Promises read `then`, and libraries read marks such as `_tag`. */
const isFieldName = (key: PropertyKey): boolean => typeof key === "string" && /^[a-z]/i.test(key) && key !== "then"

/**
 * Runs the application's `authorize`, and dies if it looks for an object, even if it catches the error. In code that no
 * compiler checks, `access.definition !== "Payroll"` would otherwise admit every request.
 */
export const runRule = Effect.fnUntraced(function*<A extends object, E, R>(
  rule: (access: A) => Effect.Effect<boolean, E, R>,
  access: A
) {
  let misuse: TypeError | undefined
  const reject = (what: string): never => {
    misuse = new TypeError(
      `the dashboard's authorize function has ${what}, so the request was denied. ` +
        "The function may only read the fields request, tenant, operation and isWrite, each by its name. " +
        "The dashboard does not authorize single objects, so admit only operators"
    )
    throw misuse
  }
  const checked = (key: PropertyKey) => isFieldName(key) && !(key in access) ? reject(`read "${String(key)}"`) : key
  const guarded = new Proxy(access, {
    get: (target, field) => Reflect.get(target, checked(field)),
    has: (target, field) => Reflect.has(target, checked(field)),
    getOwnPropertyDescriptor: (target, field) => Reflect.getOwnPropertyDescriptor(target, checked(field)),
    // The reads of a copy could not be observed.
    ownKeys: () => reject("listed or copied the fields of its input")
  })
  const isAllowed = yield* suspendUserEffect(() => rule(guarded))
  return misuse === undefined ? isAllowed : yield* Effect.die(misuse)
})

/** Who asks for access, and to which tenant. */
export type Requester = Pick<Access, "request" | "tenant">

const isAuthorized = (policy: AccessPolicy, access: Access): Effect.Effect<boolean> =>
  Effect.map(policy.authorize(access), (answer) => answer === true)

export const checkRead = (policy: AccessPolicy, requester: Requester): Effect.Effect<void, RequestError> =>
  Effect.flatMap(
    isAuthorized(policy, { ...requester, isWrite: false, operation: undefined }),
    (isAllowed) => isAllowed ? Effect.void : Effect.fail(DENIED)
  )

/** Checks that a write is authorized, and that the dashboard is not read-only. */
export const checkWrite = Effect.fnUntraced(function*(
  policy: AccessPolicy,
  requester: Requester,
  operation: Operation
): Effect.fn.Return<void, RequestError> {
  if (!(yield* isAuthorized(policy, { ...requester, isWrite: true, operation }))) {
    // A user who may read is signed in, so signing in again would not help.
    yield* checkRead(policy, requester)
    return yield* refuse(403, `You do not have the permission ${operation}, so nothing was changed.`)
  }
  if (policy.readOnly) return yield* refuse(403, "This dashboard is read-only.")
})

/** Each call of `authorize` may query the application's database. */
const MAX_CONCURRENT_QUESTIONS = 4

/** Returns the writes that `checkWrite` would allow. Nothing is attempted, so the audit trail gets no record. */
export const allowedWrites = (
  policy: AccessPolicy,
  requester: Requester,
  operations: ReadonlyArray<Operation>
): Effect.Effect<ReadonlyArray<Operation>> =>
  Effect.filter(
    policy.readOnly ? [] : operations,
    (operation) => isAuthorized(policy, { ...requester, isWrite: true, operation }),
    { concurrency: MAX_CONCURRENT_QUESTIONS }
  )

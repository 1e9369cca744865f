/**
 * Converts failures to HTTP errors. A response includes the message of a library error. For a backend error, it
 * includes only the tag of the reason.
 */
import * as Effect from "effect/Effect"
import { BackendError } from "../../../../BackendError.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { wordingsOf } from "../../admin/display/publish.ts"
import { InvalidOption, NameNotFound } from "../../admin/operation/errors.ts"
import type { Failure } from "../../admin/operation/operation.ts"
import { TargetDamaged } from "../../admin/operation/refusals.ts"
import { RequestError } from "./authorization.ts"
import type { Json } from "./types.ts"

/** The body of a response that is an error. */
export type ErrorBody = Json<Pick<RequestError, "message" | "refusal">>

export const toRequestError = (status: number, failure: Failure): RequestError =>
  new RequestError({
    status,
    message: failure.message,
    refusal: {
      ...failure instanceof InvalidOption && { option: failure.option },
      ...failure instanceof NameNotFound && { missingKind: failure.kind },
      isDamaged: failure instanceof TargetDamaged,
      parts: wordingsOf(failure)?.["message"]
    }
  })

/**
 * Maps failures to errors that are safe to send. A backend error can contain host and user names, so its details are
 * only logged.
 */
export const sanitizeErrors = <A, R>(
  effect: Effect.Effect<A, Failure, R>
): Effect.Effect<A, RequestError, R> =>
  Effect.catch(effect, (failure) => {
    if (failure instanceof RequestError) return Effect.fail(failure)
    if (failure._tag.endsWith("NotFound")) {
      return Effect.fail(toRequestError(404, failure))
    }
    if (!isInstanceOf(failure, BackendError)) {
      const status = failure._tag.startsWith("Invalid") ? 400 : 409
      return Effect.fail(toRequestError(status, failure))
    }
    const message = `The store operation failed (${failure.reason._tag}). See the dashboard server's log for details.`
    return Effect.andThen(
      logWarning("a store operation of the dashboard failed", failure),
      Effect.fail(new RequestError({ status: 503, message }))
    )
  })

/**
 * Signing in to the dashboard that the command line serves.
 *
 * 1. The printed URL carries a token in its fragment, which browsers send to no server. The page exchanges the token, once,
 *    for a session secret, so a URL that remains in a history or a log opens nothing.
 * 2. The page stores the secret in `localStorage` and sends it in the `Authorization` header. It is not a cookie because
 *    browsers send a cookie to every port of its host, whereas storage belongs to one origin.
 */
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import { createHash, randomBytes, timingSafeEqual } from "node:crypto"

const SECRET_BYTES = 32

const secret = () => randomBytes(SECRET_BYTES).toString("base64url")

const digest = (text: string) => createHash("sha256").update(text).digest()

/** Compares in constant time. */
const carries = ({ headers }: HttpServerRequest, credential: string): boolean =>
  timingSafeEqual(digest(headers["authorization"] ?? ""), digest(`Bearer ${credential}`))

export interface Session {
  readonly token: string
  /** Returns the session secret to the first request that carries the token, and `undefined` to any other. */
  readonly exchange: (request: HttpServerRequest) => string | undefined
  /** Whether a request carries the session secret. */
  readonly isSignedIn: (request: HttpServerRequest) => boolean
}

export const make = (): Session => {
  const token = secret()
  const session = secret()
  let isUsed = false
  return {
    token,
    exchange: (request) => {
      if (isUsed || !carries(request, token)) return undefined
      isUsed = true
      return session
    },
    isSignedIn: (request) => carries(request, session)
  }
}

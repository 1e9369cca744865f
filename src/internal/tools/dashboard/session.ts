/**
 * Sign-in for the dashboard that the CLI serves.
 *
 * 1. The printed URL carries a token in its fragment, which browsers never send to a server. The page exchanges the
 *    token for a session secret. The token works only once, so a URL left in a history or a log grants no access.
 * 2. The page stores the secret in `localStorage` and sends it in the `Authorization` header. The secret is not a
 *    cookie because browsers send a cookie to every port of its host, whereas storage belongs to one origin.
 */
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import { createHash, randomBytes, timingSafeEqual } from "node:crypto"

const SECRET_BYTES = 32

const randomSecret = () => randomBytes(SECRET_BYTES).toString("base64url")

const digest = (text: string) => createHash("sha256").update(text).digest()

/** Returns whether a request carries the given bearer token. Compares in constant time. */
const hasBearerToken = ({ headers }: HttpServerRequest, credential: string): boolean =>
  timingSafeEqual(digest(headers["authorization"] ?? ""), digest(`Bearer ${credential}`))

export interface Session {
  readonly token: string
  /** Returns the session secret to the first request that carries the token, and `undefined` to any other. */
  readonly exchange: (request: HttpServerRequest) => string | undefined
  /** Whether a request carries the session secret. */
  readonly isSignedIn: (request: HttpServerRequest) => boolean
}

export const make = (): Session => {
  const token = randomSecret()
  const sessionSecret = randomSecret()
  let isTokenUsed = false
  return {
    token,
    exchange: (request) => {
      if (isTokenUsed || !hasBearerToken(request, token)) return undefined
      isTokenUsed = true
      return sessionSecret
    },
    isSignedIn: (request) => hasBearerToken(request, sessionSecret)
  }
}

// Sign-in for the dashboard that the CLI serves. `src/internal/tools/dashboard/session.ts` describes the protocol. A
// dashboard that an application mounts has no token, and relies on the credentials that the browser sends.

const KEY = "effect-dgen-session"

const tokenInUrl = (): string | undefined => /^#token=([\w-]+)$/.exec(location.hash)?.[1]

/** Holds the secret for this tab if the browser denies access to storage. */
let fallbackSecret: string | null = null

const secret = (): string | null => {
  try {
    return fallbackSecret ?? localStorage.getItem(KEY)
  } catch {
    return null
  }
}

const store = (session: string): void => {
  try {
    localStorage.setItem(KEY, session)
  } catch {
    fallbackSecret = session
  }
}

/** Returns the headers that identify this browser's session, if it has one. */
export const credentials = (): Record<string, string> => {
  const session = secret()
  return session === null ? {} : { authorization: `Bearer ${session}` }
}

/** If the URL has a token, exchanges it for a session secret and removes it from the address bar. */
export const signIn = async (): Promise<void> => {
  // Pasting the URL into an open tab changes only the fragment, which does not reload the page.
  addEventListener("hashchange", () => {
    if (tokenInUrl() !== undefined) location.reload()
  })
  const token = tokenInUrl()
  if (token === undefined) return
  history.replaceState(null, "", "#/")
  // If the exchange fails, the page uses its existing session, or shows the error of its first request.
  const response = await fetch("api/session", {
    method: "POST",
    headers: { authorization: `Bearer ${token}`, "x-effect-dgen": "dashboard" },
    redirect: "error"
  }).catch(() => undefined)
  if (response?.ok) store((await response.json() as { session: string }).session)
}

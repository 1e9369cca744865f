// Hash-based routing. The route is in the URL fragment, so the server serves a single page at any mount path.
import { useEffect, useState } from "preact/hooks"

export interface Route {
  readonly view: string
  readonly params: Readonly<Record<string, string>>
}

/** The properties of every view. */
export interface ViewProps {
  readonly route: Route
}

export const readRoute = (): Route => {
  const [view = "", search = ""] = location.hash.replace(/^#\/?/, "").split("?")
  return { view: view === "" ? "overview" : view, params: Object.fromEntries(new URLSearchParams(search)) }
}

/** Returns the URL of a view. */
export const routeUrl = (view: string, params: Record<string, string | undefined> = {}): string => {
  const search = new URLSearchParams()
  for (const [name, value] of Object.entries(params)) if (value !== undefined && value !== "") search.set(name, value)
  const text = search.toString()
  return `#/${view}${text === "" ? "" : `?${text}`}`
}

export const navigate = (view: string, params: Record<string, string | undefined> = {}): void => {
  location.hash = routeUrl(view, params)
}

export const useRoute = (): Route => {
  const [route, setRoute] = useState(readRoute)
  useEffect(() => {
    const onHashChange = () =>
      setRoute((last) => {
        const next = readRoute()
        const isSame = routeUrl(last.view, last.params) === routeUrl(next.view, next.params)
        return isSame ? last : next
      })
    addEventListener("hashchange", onHashChange)
    // The hash may have changed before the listener was added.
    onHashChange()
    return () => removeEventListener("hashchange", onHashChange)
  }, [])
  return route
}

// Hash-based routing. The route is in the URL fragment, so the server serves a single page at any mount path.
import { useEffect, useState } from "preact/hooks"

export interface Route {
  readonly view: string
  readonly params: Readonly<Record<string, string>>
}

const read = (): Route => {
  const [view = "", search = ""] = location.hash.replace(/^#\/?/, "").split("?")
  return { view: view === "" ? "overview" : view, params: Object.fromEntries(new URLSearchParams(search)) }
}

/** Returns the URL of a view. */
export const to = (view: string, params: Record<string, string | undefined> = {}): string => {
  const search = new URLSearchParams()
  for (const [name, value] of Object.entries(params)) if (value !== undefined && value !== "") search.set(name, value)
  const text = search.toString()
  return `#/${view}${text === "" ? "" : `?${text}`}`
}

export const go = (view: string, params: Record<string, string | undefined> = {}): void => {
  location.hash = to(view, params)
}

export const useRoute = (): Route => {
  const [route, setRoute] = useState(read)
  useEffect(() => {
    const changed = () =>
      setRoute((last) => to(last.view, last.params) === to(read().view, read().params) ? last : read())
    addEventListener("hashchange", changed)
    // The hash may have changed before the listener was added.
    changed()
    return () => removeEventListener("hashchange", changed)
  }, [])
  return route
}

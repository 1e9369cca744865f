// Entry point of the dashboard's browser application. It signs in, and renders the sidebar and the view that the URL
// names.
import { render } from "preact"
import { useLayoutEffect, useRef } from "preact/hooks"
import type { About } from "../api/types.ts"
import { usePolled } from "./api.ts"
import { Badge, Loading } from "./components.tsx"
import { ConfirmDialog, Toasts } from "./confirmDialog.tsx"
import { Icon } from "./icons.tsx"
import { CanWrite } from "./mutationButton.tsx"
import { WithPauseBanner } from "./pauseBanner.tsx"
import { routeUrl, useRoute } from "./route.ts"
import { signIn } from "./session.ts"
import { type View, VIEWS } from "./views.ts"
import { SearchBox } from "./views/search.tsx"

/** Polling interval of `about`, in milliseconds. The tenant never changes, but the user's authorization can. */
const ABOUT_POLL_MILLIS = 30_000

const App = () => {
  const route = useRoute()
  const { params } = route
  const view = VIEWS.find(({ name }) => name === route.view) ?? VIEWS[0]!
  const { data, failed } = usePolled<About>("about", ABOUT_POLL_MILLIS)
  const main = useRef<HTMLElement>(null)
  const isFirstRender = useRef(true)
  // Move the focus to the start of the content after navigation, as a full page load would. A deferred effect would take
  // the focus from a field that the user has selected in the meantime.
  useLayoutEffect(() => {
    if (!isFirstRender.current) main.current?.focus()
    isFirstRender.current = false
  }, [
    route.view,
    route.view === "server" && params["definition"],
    params["tuid"],
    params["id"],
    params["text"],
    params["cursor"]
  ])
  return (
    <>
      <a
        class="skip"
        href="#main"
        onClick={(event) => {
          event.preventDefault()
          main.current?.focus()
        }}
      >
        Skip to content
      </a>
      <Sidebar current={view} about={data} />
      <main ref={main} id="main" tabIndex={-1}>
        {data === undefined
          ? failed && <Loading failed={failed} />
          : (
            <CanWrite.Provider value={!data.readOnly}>
              <WithPauseBanner>
                <view.component route={route} />
              </WithPauseBanner>
            </CanWrite.Provider>
          )}
      </main>
      <ConfirmDialog />
      <Toasts />
    </>
  )
}

const Sidebar = ({ about, current }: { readonly current: View; readonly about: About | undefined }) => (
  <header class="sidebar">
    <div class="sidebar-content">
      <div class="brand">
        <img src={new URL("icon.svg", import.meta.url).href} alt="" width={28} height={28} />
        <span>effect-dgen</span>
      </div>
      <SearchBox />
      <nav aria-label="Views">
        <ul>
          {VIEWS.map(({ link, name }) =>
            link && (
              <li key={name}>
                <a href={routeUrl(name)} aria-current={name === (current.parent ?? current.name) ? "page" : undefined}>
                  <Icon name={link.icon} />
                  <span>{link.title}</span>
                </a>
              </li>
            )
          )}
        </ul>
      </nav>
      {about === undefined ? null : (
        <div class="about">
          <span class="about-label">Tenant</span>
          <span class="mono">{about.tenant.join(" / ")}</span>
          {about.store === "" ? null : (
            <>
              <span class="about-label">Store</span>
              <span class="mono">{about.store}</span>
            </>
          )}
          {about.readOnly ? <Badge tone="warn">read only</Badge> : null}
        </div>
      )}
    </div>
  </header>
)

void signIn().finally(() => render(<App />, document.getElementById("app")!))

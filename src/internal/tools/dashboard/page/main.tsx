// Entry point of the dashboard's browser application. It signs in, and renders the sidebar and the view that the URL
// names.
import { render } from "preact"
import { useLayoutEffect, useRef } from "preact/hooks"
import type { About, Permissions } from "../api/types.ts"
import { keepToTenant, usePolled } from "./api.ts"
import { Badge, Loading } from "./components.tsx"
import { ConfirmDialog, Toasts } from "./confirmDialog.tsx"
import { TIME_ZONE } from "./format.ts"
import { Icon } from "./icons.tsx"
import { Notice } from "./notice.tsx"
import { WithPauseBanner } from "./pauseBanner.tsx"
import { AllowedOperations } from "./permissions.ts"
import { routeUrl, useRoute } from "./route.ts"
import { signIn } from "./session.ts"
import { type View, VIEWS } from "./views.ts"
import { SearchBox } from "./views/search.tsx"
import { CastOutcomes } from "./views/server/castOutcomes.tsx"

/** Polling interval of the user's session and permissions, in milliseconds. */
const ABOUT_POLL_MILLIS = 30_000

const App = () => {
  const route = useRoute()
  const { params } = route
  const view = VIEWS.find(({ name }) => name === route.view) ?? VIEWS[0]!
  const { data, failed } = usePolled<About>("about", ABOUT_POLL_MILLIS)
  const permissions = usePolled<Permissions>("permissions", ABOUT_POLL_MILLIS, {})
  // If the permissions cannot be read, the page offers no write.
  const allowed = permissions.data?.operations ?? (permissions.failed && [])
  useLayoutEffect(() => data && keepToTenant(data), [data])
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
    <AllowedOperations.Provider value={allowed ?? []}>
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
      <Sidebar current={view} about={data} isReadOnly={allowed?.length === 0} />
      <main ref={main} id="main" tabIndex={-1}>
        {data === undefined || allowed === undefined
          ? failed && <Loading failed={failed} />
          : (
            <WithPauseBanner tenant={data.tenant.join(" / ")}>
              <Notice />
              <CastOutcomes />
              <view.component route={route} />
            </WithPauseBanner>
          )}
      </main>
      <ConfirmDialog />
      <Toasts />
    </AllowedOperations.Provider>
  )
}

const Sidebar = ({ about, current, isReadOnly }: {
  readonly current: View
  readonly about: About | undefined
  readonly isReadOnly: boolean
}) => (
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
          <span class="about-label">Time zone</span>
          <span class="mono">{TIME_ZONE}</span>
          {about.readOnly || isReadOnly ? <Badge tone="warn">read only</Badge> : null}
        </div>
      )}
    </div>
  </header>
)

void signIn().finally(() => render(<App />, document.getElementById("app")!))

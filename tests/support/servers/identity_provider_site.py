"""A Django site that serves the OpenID Connect provider of django-oauth-toolkit.

It prints its port when it starts. The login form asks only for a subject, and `/clients` and
`/users` let tests register both.
"""

from __future__ import annotations

import json
from wsgiref.simple_server import make_server

import django
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse
from django.urls import include, path
from django.utils import timezone
from joserfc.jwk import RSAKey

FORM = """<link rel="icon" href="data:,">
<form method="post"><input name="sub" placeholder="sub"><button>Authorize</button></form>"""
urlpatterns = []


def main() -> None:
    apps = ("django.contrib.auth", "django.contrib.contenttypes", "oauth2_provider")
    global Validator  # the toolkit imports it by name
    settings.configure(
        ALLOWED_HOSTS=["localhost"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=apps,
        MIGRATION_MODULES={app.rpartition(".")[2]: None for app in apps},
        PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="tests",
        OAUTH2_PROVIDER={
            "OAUTH2_VALIDATOR_CLASS": f"{__name__}.Validator",
            "OIDC_ENABLED": True,
            "OIDC_RSA_PRIVATE_KEY": RSAKey.generate_key(2048).as_pem(private=True).decode(),
            "PKCE_REQUIRED": True,
            "SCOPES": dict.fromkeys(("openid", "profile", "email"), ""),
        },
    )
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)

    from django.contrib.auth.models import User
    from oauth2_provider.models import Application
    from oauth2_provider.oauth2_validators import OAuth2Validator
    from oauth2_provider.views import AuthorizationView

    claims = {}

    class Validator(OAuth2Validator):
        oidc_claim_scope = None

        def get_additional_claims(self, request):
            return claims[request.user.username]

    def add_client(request):
        client = Application(
            authorization_grant_type="authorization-code",
            algorithm="RS256",
            skip_authorization=True,
            **json.loads(request.body),
        )
        credentials = {"client_id": client.client_id, "client_secret": client.client_secret}
        client.save()
        return JsonResponse(credentials)

    def add_user(request):
        user = json.loads(request.body)
        claims[user["sub"]] = user
        User.objects.get_or_create(username=user["sub"], defaults={"last_login": timezone.now()})
        return JsonResponse({})

    def log_in(request):
        if request.method == "GET":
            return HttpResponse(FORM)
        request.user, request.method = User.objects.get(username=request.POST["sub"]), "GET"
        return AuthorizationView.as_view()(request)

    urlpatterns.extend(
        [
            path("clients", add_client),
            path("users", add_user),
            path("authorize/", log_in),
            path("", include("oauth2_provider.urls")),
        ]
    )
    server = make_server("127.0.0.1", 0, get_wsgi_application())
    print(server.server_port, flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()

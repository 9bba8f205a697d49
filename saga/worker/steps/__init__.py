"""Execute one step or compensation, and provide the API that its code can use."""
